"""Converts the replicated state, its commands and Raft's messages to Protocol Buffers and back.

gale.core uses only the standard library, so its values are plain dataclasses. fields.py matches their fields with those
of the messages in proto/gale/v1/ by name, and the other modules add only what that cannot express. Renaming a field of
such a dataclass therefore changes the stored format.

The bytes are stored on disk and exchanged between releases. Encoding is deterministic, and a new kind of data must be
written so that older releases can skip it. Decoders raise ValueError for any input that they cannot use.
"""
