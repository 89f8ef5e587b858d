"""A mypy plugin that finds misspelled keys of a run's summary in fedsim's own source.

mypy checks `summary["key"]` of a TypedDict, but accepts any key in `summary.get("key")`. Also, public classes
declare their summary as a plain mapping, so that users' programs may index it with any string.
"""

from mypy.plugin import Plugin
from mypy.plugins.default import DefaultPlugin
from mypy.typeops import try_getting_str_literals
from mypy.types import TypedDictType, get_proper_type

MODULE = "fedsim.metrics.summary_types"
PUBLIC_ATTRIBUTES = {
    "fedsim.analysis.run_result.RunResult.summary",
    "fedsim.engine.run.run.Run.summary",
    "fedsim.metrics.events.RunEnded.summary",
    "fedsim.store.database.RunRow.summary",
}
PUBLIC_FUNCTIONS = {f"fedsim.run_folder.formats.summary.{name}" for name in ("read_summary", "write_summary")}
SECTION_READER = "fedsim.analysis.results.run_set.RecordedRun.get_summary_section"


class SummaryPlugin(Plugin):
    def get_additional_deps(self, file):
        return [(10, MODULE, -1)] if file.fullname == "fedsim.metrics.events" else []

    def get_attribute_hook(self, fullname):
        if fullname in PUBLIC_ATTRIBUTES:
            return lambda context: self._narrow(context, context.default_attr_type)
        return None

    def get_function_hook(self, fullname):
        if fullname in PUBLIC_FUNCTIONS:
            return lambda context: self._narrow(context, context.default_return_type)
        return None

    def _narrow(self, context, declared):
        return self._find_summary() if context.api.tree.fullname.startswith("fedsim.") else declared

    def _find_summary(self):
        return self.lookup_fully_qualified(f"{MODULE}.Summary").node.special_alias.target

    def get_method_hook(self, fullname):
        if fullname not in ("typing.Mapping.get", SECTION_READER):
            return None

        def check(context):
            _check_key(context, self._find_summary() if fullname == SECTION_READER else get_proper_type(context.type))
            default = DefaultPlugin(self.options).get_method_hook(fullname)
            return default(context) if default else context.default_return_type

        return check


def _check_key(context, mapping):
    if not isinstance(mapping, TypedDictType) or mapping.fallback.type.module_name != MODULE or not context.args[0]:
        return
    for key in try_getting_str_literals(context.args[0][0], context.arg_types[0][0]) or ():
        if key not in mapping.items:
            context.api.fail(f'TypedDict "{mapping.fallback.type.name}" has no key "{key}"', context.context)


def plugin(version):
    return SummaryPlugin
