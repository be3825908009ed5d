"""A Triton backend that compiles nothing, because kernels are interpreted."""

from triton.backends.compiler import BaseBackend


class CPUBackend(BaseBackend):
    binary_ext = "cpu"

    @staticmethod
    def supports_target(target):
        return target.backend == "cpu"

    def hash(self):
        return "cpu"

    def parse_options(self, options):
        return options

    def add_stages(self, stages, options):
        raise NotImplementedError

    def load_dialects(self, context):
        raise NotImplementedError

    def get_module_map(self):
        return {}
