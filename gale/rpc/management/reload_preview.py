"""Answers the call PreviewReload, which tells what this load balancer would do with another lb.toml."""

from collections.abc import AsyncIterator
from pathlib import Path

from gale.config import EffectiveConfig
from gale.config.lb import parse_lb
from gale.config.reading import FILE_MAX_MIB
from gale.contracts import ConfigChanges, Operator
from gale.core.membership import check_start
from gale.errors import ConfigError, HostError
from gale.reload import needs_restart, reload_lb
from gale.rpc.management.pages import truncate_lines
from gale.rpc.v1 import api_pb2 as pb

LAGGING_BYTES = 512 << 10  # beside the changes, so that the whole answer stays below 4 MiB


async def file_text(pieces: AsyncIterator[pb.PreviewReloadRequest]) -> str:
    """Join the messages of a call. Raises ConfigError if the file is too long."""
    text = bytearray()
    async for piece in pieces:
        text += piece.text.encode()
        if len(text) > FILE_MAX_MIB << 20:
            raise ConfigError(f"lb.toml: it is larger than {FILE_MAX_MIB} MiB")
    return text.decode()


def preview_reload(text: str, operator: Operator, changes: ConfigChanges, running: EffectiveConfig) -> pb.ReloadPreview:
    """Raises ConfigError for a file that is wrong in itself. This can take long, so call it in a thread."""
    new, loaded = parse_lb(Path("lb.toml"), text), running.loaded
    preview = pb.ReloadPreview(address=operator.address, needs_restart=needs_restart(loaded, new) if loaded else ())
    if new.quorum and (reason := check_start(operator.state.members, new.quorum)):
        preview.refusal = f"load_balancer_quorum.addresses: {reason}"
        return preview
    try:
        effects = changes.preview_file(new.version, new.enforces)
    except (ConfigError, HostError) as error:
        preview.refusal = str(error)
        return preview
    if effects:
        preview.changes.extend(truncate_lines(effects.changes))
        preview.lagging.extend(truncate_lines(effects.lagging, LAGGING_BYTES))
    elif loaded:  # the log holds no configuration yet, so only the two files can be compared
        preview.changes.extend(reload_lb(loaded, new).changed)
    return preview
