"""The judgement of two binaries, on made-up rounds."""

import os
import random
import unittest
from unittest import mock

from harness.comparison import Comparison, round_numbers
from harness.plane import PlaneError

STEADY: list[float] = [100, 102, 98, 101]
NOISY: list[float] = [70, 85, 115, 130]


class Comparisons(unittest.TestCase):
    def test_each_case_gives_its_verdict(self) -> None:
        cases: list[tuple[list[float], list[float], str]] = [
            ([109, 110, 108], STEADY, "same"),
            ([112, 113, 111], STEADY, "worse"),
            ([88, 89, 90], STEADY, "better"),
            (NOISY, STEADY, "too noisy"),
            (STEADY, NOISY, "too noisy"),
            ([1.2 * sample for sample in NOISY], STEADY, "too noisy"),
            ([3 * sample for sample in NOISY], STEADY, "worse"),
            ([100], [100], "too noisy"),
            ([100, 111], STEADY, "too noisy"),
            ([*STEADY, *STEADY, 900], STEADY, "same"),
            ([0, 0], [0, 0], "same"),
            ([0, 1], [0, 0], "too noisy"),
        ]
        for ours, baseline, expected in cases:
            self.assertEqual(Comparison(ours, baseline).verdict(), expected, (ours, baseline))

    def test_more_rounds_make_a_noisy_figure_steady(self) -> None:
        dice = random.Random(1)
        samples = [dice.gauss(100, 20) for _ in range(100)]
        self.assertTrue(Comparison(samples[:6], STEADY).is_noisy())
        self.assertFalse(Comparison(samples, STEADY).is_noisy())

    def test_only_a_noisy_figure_gets_further_rounds(self) -> None:
        for bound, is_noisy, expected in [("", False, 2), ("", True, 6), ("4", True, 4), ("1", True, 2)]:
            with mock.patch.dict(os.environ, ROUNDS_MAX=bound):
                self.assertEqual(list(round_numbers(2, mock.Mock(return_value=is_noisy))), list(range(expected)))

    def test_an_invalid_bound_is_an_error(self) -> None:
        with mock.patch.dict(os.environ, ROUNDS_MAX="many"), self.assertRaisesRegex(PlaneError, "ROUNDS_MAX"):
            next(round_numbers(2, lambda: True))
