"""How a bridge handles a large inbound message during which the connection keeps breaking.

`Downloads` counts the interruptions. In the end, the bridge acknowledges the message without
reading it, so that later messages can arrive.
"""

import pytest

from broker_ext.bridges.downloads import Download, DownloadAction, Downloads

LARGE = Download(1, False, b"a", 7, 500_000)


def broken(times, *, each_s=10, carried=2000, download=LARGE):
    downloads = Downloads()
    for number in range(times):
        downloads.connection_ended(download, carried, number * each_s)
    return downloads


def handling(downloads, download=LARGE):
    return downloads.handling(download, is_too_large=False)


@pytest.mark.parametrize(
    ("downloads", "wanted"),
    [
        (broken(8), DownloadAction.REFUSE_NOW),
        (broken(7, each_s=100), DownloadAction.TAKE),
        (broken(50, each_s=1), DownloadAction.TAKE),
        (broken(50, carried=100), DownloadAction.TAKE),
        (broken(8, download=LARGE._replace(packet_id=6)), DownloadAction.TAKE),
    ],
    ids=["for a minute", "seldom", "briefly", "a link that carries nothing", "another message"],
)
def test_only_a_message_that_the_link_never_carries_is_given_up(downloads, wanted):
    assert handling(downloads) is wanted


def test_a_completed_download_resets_the_count_for_its_packet_id():
    downloads = broken(7)
    downloads.completed(LARGE.packet_id)
    downloads.connection_ended(LARGE, 2000, 100)
    assert handling(downloads) is DownloadAction.TAKE


def test_an_early_puback_is_sent_only_while_the_remote_broker_certainly_awaits_it():
    downloads, answers = broken(8), []
    downloads.refuse(LARGE)
    for _ in range(4):
        answers.append(downloads.answer_ahead())
        downloads.handling(LARGE, is_too_large=True)
        downloads.connection_ended(LARGE, 2000, 100)
    assert answers == 2 * [b"", b"\x40\2\0\7"]


def test_a_retained_message_that_was_given_up_gets_one_attempt_in_each_fetch():
    value = LARGE._replace(retain=True)
    downloads, again = broken(8, download=value), value._replace(packet_id=9)
    downloads.refuse(value)
    assert handling(downloads, again) is DownloadAction.TAKE
    downloads.connection_ended(again, 2000, 100)
    assert handling(downloads, again) is DownloadAction.REFUSE_NOW
