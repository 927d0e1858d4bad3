"""Adds a contract to import-linter, whose own wildcards cannot match a part of a name such as `test_*`."""

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, output


class NoTestIsImported(Contract):
    """No module may import a test module from tests/ or e2e/."""

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        imports = [
            f"{importer} imports {module}"
            for module in graph.modules
            if module.startswith(("tests.", "e2e.")) and module.rpartition(".")[2].startswith("test_")
            for importer in graph.find_modules_that_directly_import(module)
        ]
        return ContractCheck(kept=not imports, metadata={"imports": sorted(imports)})

    def render_broken_contract(self, check: ContractCheck) -> None:
        for line in check.metadata["imports"]:
            output.print_error(f"{line}: move the shared code into tests/support, or into a module beside the tests")
