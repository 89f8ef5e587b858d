"""Codecs: their properties, examples by hand, and the detection of wrong codecs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
import pytest

from fedsim.compression import Codec, get_catalog
from fedsim.compression.float16 import Float16
from fedsim.compression.log import Log
from fedsim.compression.none import NoCompression
from fedsim.compression.qsgd import Qsgd
from fedsim.compression.randk import RandK
from fedsim.compression.sign import Sign
from fedsim.compression.topk import TopK
from fedsim.conformance.codecs import CODEC_CHECKS, check_error_bound, check_repeatable, check_unbiased
from fedsim.core import ScenarioError, rng
from fedsim.core.codec import Row
from fedsim.scenario import from_dict
from fedsim.study.inspection.plugin_checks.conformance import check

CODECS: dict[str, Codec] = {
    "none": NoCompression(),
    "topk": TopK(k=3),
    "randk": RandK(k=0.25),
    "qsgd": Qsgd(levels=2),
    "sign": Sign(),
    "float16": Float16(),
    "log": Log(),
}
ANY = np.random.default_rng(0)


def test_there_is_a_case_for_every_codec() -> None:
    assert list(CODECS) == sorted(get_catalog(), key=list(CODECS).index)


@pytest.mark.slow
@pytest.mark.parametrize("codec", CODECS.values(), ids=CODECS.keys())
def test_every_codec_passes_the_conformance_checks(codec: Codec) -> None:
    assert [verdict for verdict in (law(codec) for law in CODEC_CHECKS) if not verdict.holds] == []


def test_randk_is_unbiased_over_all_choices() -> None:
    """The three ways to choose 2 of 3 entries are equally likely, and their mean is the vector."""
    vector = np.array([1.0, -2.0, 4.0])
    reads = {tuple(RandK(k=2).compress(vector, rng.create_generator(0, "t", n)).tolist()) for n in range(200)}
    assert reads == {(1.5, -3.0, 0.0), (1.5, 0.0, 6.0), (0.0, -3.0, 6.0)}
    np.testing.assert_allclose(np.mean(list(reads), axis=0), vector)


@pytest.mark.parametrize(
    ("codec", "size", "expected"),
    [
        (NoCompression(), 1000, 4000),
        (TopK(k=10), 1000, 80),
        (TopK(k=0.01), 1000, 80),
        (TopK(k=1.0), 1000, 4000),
        (TopK(k=0.0004), 1000, 8),
        (TopK(k=0.25), 10, 24),  # floor(2.5 + .5) = 3
        (RandK(k=10), 1000, 80),
        (Qsgd(levels=7), 1000, 504),
        (Qsgd(levels=1), 1001, 255),
        (Sign(), 1001, 130),
        (Float16(), 1000, 2000),
        (Log(), 8, 8),
        (Log(bits=9), 8, 9),
    ],
)
def test_message_sizes_count_values_and_indices(codec: Codec, size: int, expected: int) -> None:
    assert codec.count_bytes(size) == expected


@pytest.mark.parametrize(("bits", "least", "error"), [(8, 63, 0.0645), (9, 127, 0.032)])
def test_the_log_codec_has_the_documented_error_and_range(bits: int, least: int, error: float) -> None:
    codec = Log(bits=bits)
    sizes = np.exp(np.linspace(-7, 7, 10_001))
    for vector in (sizes, -sizes):
        assert np.abs(codec.compress(vector, ANY) / vector - 1).max() == pytest.approx(error, rel=0.01)
    ends = codec.compress(np.array([1e-9, -1e9, 0.0]), ANY)
    np.testing.assert_allclose(ends, [np.exp(-least / 2 ** (bits - 5)), -np.exp(least / 2 ** (bits - 5)), 0.0])
    codes = codec.compress(np.concatenate([sizes * 9, -sizes * 9, sizes / 9, -sizes / 9, [0.0]]), ANY)
    assert len(np.unique(codes)) == 4 * least + 3 == 2**bits - 1


def test_the_log_codec_matches_a_calculated_example() -> None:
    codec, sent = Log(bits=9), np.array([1.0, 3.7])
    assert codec.compute_log_levels(sent).tolist() == [0, 21]
    np.testing.assert_allclose(codec.compress(sent, ANY), [1.0, 3.71545], atol=5e-6)


def test_topk_breaks_ties_by_the_lower_index() -> None:
    assert TopK(k=2).compress(np.array([2.0, -1.0, 1.0, 1.0], np.float32), ANY).tolist() == [2.0, -1.0, 0.0, 0.0]
    assert TopK(k=1).compress(np.zeros(3, np.float32), ANY).tolist() == [0.0, 0.0, 0.0]


def test_topk_is_scale_invariant_and_a_threshold_is_not() -> None:
    """Why EF21-W under TopK is EF21: C(s x)/s = C(x), in float64 to 1e-16."""
    vector, scales = rng.create_generator(0, "t").standard_normal(50), (0.37, 1.7, 1e3)
    for scale in scales:
        same = TopK(k=7).compress(scale * vector, ANY) / scale
        np.testing.assert_allclose(same, TopK(k=7).compress(vector, ANY), rtol=2.3e-16, atol=0)
        assert not np.allclose(Threshold().compress(scale * vector, ANY) / scale, Threshold().compress(vector, ANY))


@dataclass(frozen=True, kw_only=True)
class Threshold(Codec):
    """Keeps the entries whose magnitude is at least 1."""

    codec: Literal["threshold"] = "threshold"

    def compress(self, vector: Row, generator: np.random.Generator) -> Row:
        return np.where(np.abs(vector) >= 1.0, vector, 0.0)

    def count_bytes(self, size: int) -> int:
        return 8 * size


@dataclass(frozen=True, kw_only=True)
class Biased(RandK):
    """Claims to be unbiased, but shrinks the vector."""

    def compress(self, vector: Row, generator: np.random.Generator) -> Row:
        return super().compress(vector, generator) * np.float32(0.9)


@dataclass(frozen=True, kw_only=True)
class WrongContraction(TopK):
    """Claims a better contraction factor than it has."""

    def get_contraction_factor(self, size: int) -> float:
        return 0.99


@dataclass(frozen=True, kw_only=True)
class Unrepeatable(Sign):
    """Returns another result on every call."""

    times: ClassVar[list[int]] = []

    def compress(self, vector: Row, generator: np.random.Generator) -> Row:
        self.times.append(1)
        return vector + np.float32(len(self.times))


@pytest.mark.slow
def test_conformance_checks_detect_faulty_codecs() -> None:
    assert not check_unbiased(Biased(k=3)).holds
    assert not check_error_bound(WrongContraction(k=3)).holds
    assert not check_repeatable(Unrepeatable()).holds


@pytest.mark.slow
def test_the_check_command_accepts_a_codec() -> None:
    found = check("randk:k=3")
    assert (found.kind, found.failed) == ("codec", ())


SCENARIO = {
    "name": "s",
    "rounds": 1,
    "data": {"dataset": "synthetic", "clients": 4},
    "model": {"name": "linear"},
}


@pytest.mark.parametrize(
    ("uplink", "more", "message"),
    [
        ({"codec": "topq", "k": 1}, {}, "topk"),
        ({"codec": "topk", "kk": 1}, {}, "uplink.kk: "),
        ({"codec": "topk", "k": 0}, {}, "uplink.k"),
        ({"codec": "topk", "k": 1.5}, {}, "uplink.k"),
        ({"codec": "topk"}, {}, "uplink.k: "),
        ({"codec": "qsgd", "levels": 0}, {}, "uplink.levels"),
        ({"codec": "sign", "feedback": "ef22"}, {}, "uplink.feedback"),
        ({"codec": "sign", "weights": "smoothness"}, {}, "uplink.weights: "),
        ({"codec": "sign", "feedback": "ef21", "weights": [1, 2]}, {}, "uplink.weights: "),
        ({"codec": "sign", "feedback": "ef21", "weights": "smoothness"}, {"model": {"name": "mlp"}}, "mlp"),
        ({"codec": "sign", "feedback": "ef14"}, {"strategy": {"name": "gossip"}}, " uplink.feedback: "),
        ({"codec": "sign"}, {"probe": {"every": 1}}, " probe: "),
    ],
)
def test_invalid_uplink_settings_are_rejected(uplink: dict[str, object], more: dict[str, object], message: str) -> None:
    with pytest.raises(ScenarioError) as error:
        from_dict({**SCENARIO, **more, "uplink": uplink})
    assert message in str(error.value)
