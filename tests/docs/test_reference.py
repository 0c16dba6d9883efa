"""The generated reference pages match the code."""

from __future__ import annotations

from typing import get_args

import pytest

from dwcp_protocol.limits import Limit
from dwcp_protocol.limits.names import MeasuredLimit
from tools.limits_page import ROWS, Shown
from tools.reference import FOLDER, PAGES, render

pytestmark = pytest.mark.lint


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_up_to_date(name: str) -> None:
    assert (FOLDER / name).read_text(encoding="utf-8") == render(name), "run `make reference`"


def test_the_table_of_limits_explains_every_name_in_the_metric() -> None:
    assert {row.name for row in ROWS} - {None} == set(get_args(Limit))


def test_the_table_of_limits_explains_every_name_in_the_status() -> None:
    assert {row.shown for row in ROWS} - set(Shown) == set(get_args(MeasuredLimit))
