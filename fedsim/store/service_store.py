"""A service that is read like a local database: its runs are copied into a temporary one as they are needed."""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from fedsim.metrics.event_json import event_from_dict
from fedsim.metrics.service_client import ServiceClient
from fedsim.run_folder.discovery import EMPTY_PLAN, get_tuned_folder
from fedsim.store import schema, tags
from fedsim.store.database import RunRow, Store
from fedsim.store.event_writer import sanitize_text
from fedsim.store.plan_writer import store_plan

MAX_CHANGED_RUNS = 15_000
"""The most runs that a service tags or deletes in one request."""


class ServiceStore(Store):
    """The runs of the service at a URL. The token comes from FEDSIM_TOKEN. A failed request raises ScenarioError."""

    def __init__(self, url: str) -> None:
        self._service = ServiceClient.from_environment(url, "--store")
        self._folder = TemporaryDirectory(prefix="fedsim-")
        super().__init__(Path(self._folder.name, "copy.db"))
        try:
            with self._service.explaining_errors():
                self._copy_list()
        except BaseException:
            self.close()
            raise

    def __str__(self) -> str:
        return self._service.url

    def close(self) -> None:
        """Close the connection, and remove the copy."""
        super().close()
        self._service.close()
        self._folder.cleanup()

    def fetch(self, rows: Sequence[RunRow], metrics: Sequence[str] | None = None, *, vectors: bool = False) -> None:
        """Download the results of some runs."""
        # A long list would not fit into a URL.
        names = metrics if metrics and len(metrics) <= 10 else ()
        with self._service.explaining_errors():
            for row in rows:
                for page in self._service.read_pages(row.run, metric=names, vectors="data" if vectors else "none"):
                    self.write([*map(event_from_dict, page["events"])])

    def change(self, route: str, runs: Collection[str], **fields: object) -> int:
        """Ask the service to change runs, and return their number."""
        with self._service.explaining_errors():
            parts = schema.split_parameters([*runs], MAX_CHANGED_RUNS)
            return sum(int(self._service.post(route, runs=part, **fields)["changed"]) for part in parts)

    def _copy_list(self) -> None:
        self._service.check_service()
        after = ""
        while (page := self._service.get("/api/export", after=after))["runs"]:
            self._copy_page(page["runs"], page["plans"])
            after = page["runs"][-1]["run"]

    def _copy_page(self, rows: Sequence[dict[str, Any]], plans: dict[str, str]) -> None:
        with self.write_transaction() as connection:
            for row in rows:
                encoded = row | {name: json.dumps(row[name]) for name in ("seed", "versions", "summary")}
                encoded |= {name: float(row[name]) for name in ("started", "updated")}
                connection.execute(
                    schema.runs.insert(), {column.name: encoded[column.name] for column in schema.runs.c}
                )
                for order, (tag, note) in enumerate(row["tags"].items()):
                    connection.execute(
                        schema.tags.insert(), {"run": row["run"], "tag": tag, "note": note, "time": order}
                    )
                # The service does not name senders, so a plan's hash stands in for its sender.
                if row["plan"]:
                    connection.execute(schema.senders.insert(), {"run": row["run"], "sender": row["plan"]})
            for study in {get_tuned_folder(row["folder"]) for row in rows if row.get("is_trial")}:
                store_plan(connection, "trials", study, EMPTY_PLAN)
            for hash, study in {(row["plan"], row["folder"].rpartition(os.sep)[0]) for row in rows if row["plan"]}:
                store_plan(connection, hash, study, plans[hash])


@tags.add_tag.register(ServiceStore)
def _add_tag(store: ServiceStore, runs: Collection[str], tag: str, note: str | None = None) -> None:
    store.change("/api/tags", runs, tag=tag, note=note and sanitize_text(note))


@tags.remove_tag.register(ServiceStore)
def _remove_tag(store: ServiceStore, runs: Collection[str], tag: str) -> int:
    return store.change("/api/tags", runs, tag=tag, remove=True)


@tags.delete_run_rows.register(ServiceStore)
def _delete_runs(store: ServiceStore, runs: Collection[str]) -> None:
    store.change("/api/deletions", runs)
