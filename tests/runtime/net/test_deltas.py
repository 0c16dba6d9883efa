"""The answers from which deltas start take limited memory."""

from dwcp_runtime.net.deltas import ANSWERS_MAX, DICTIONARY_BYTES_MAX, RecentAnswers


def test_the_answer_that_was_not_renewed_is_forgotten() -> None:
    recent = RecentAnswers()
    for number in (*range(ANSWERS_MAX), 0, ANSWERS_MAX):
        recent.keep(str(number), b"answer")
    assert [number for number in range(ANSWERS_MAX + 1) if not recent.get(str(number))] == [1]


def test_a_large_answer_is_not_kept() -> None:
    recent = RecentAnswers()
    recent.keep("status", b"small")
    recent.keep("status", bytes(DICTIONARY_BYTES_MAX + 1))
    assert recent.get("status") == b""
