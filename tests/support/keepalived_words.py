"""Lists commands as they are written in keepalived.conf, with the arguments that their program gets.

A unit test holds the importer to this list, and e2e/parity holds the real keepalived to it.
"""

SPLIT = [
    ("PROGRAM", []),
    ("PROGRAM root", []),  # This names a user.
    ('"PROGRAM  a\tb"', ["a", "b"]),
    ("'PROGRAM a'", ["a"]),
    ("\"PROGRAM 'a b'c '' $HOME *\"  # a comment", ["a bc", "", "$HOME", "*"]),
    (r'"PROGRAM \"a #b\" {c}"', ["a #b", "{c}"]),
    (r'"PROGRAM a\ b a\\ b"', ["a", "b", "a b"]),
    (r'''"PROGRAM \\x41\\101\\E '\\t' Köln"''', ["AA\x1b", "\t", "Köln"]),
]
