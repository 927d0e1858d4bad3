from enum import Enum

class Options:
    class Encoding(Enum):
        UTF8 = 1
        LATIN1 = 2

    encoding: Encoding
    log_errors: bool
    max_mem: int

class _Match:
    re: _Regexp
    def group(self, number: int, /) -> bytes | None: ...

class _Regexp:
    groups: int
    programsize: int
    def search(self, text: bytes) -> _Match | None: ...

def compile(pattern: bytes, options: Options) -> _Regexp: ...
