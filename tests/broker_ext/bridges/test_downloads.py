"""How a bridge handles a large inbound message during which the connection keeps breaking.

`Downloads` counts the interruptions. In the end, the bridge acknowledges the message without
reading it, so that later messages can arrive.
"""

import pytest

from broker_ext.bridges.downloads import Download, DownloadAction, Downloads
from broker_ext.wire import Puback, Publish, encode
from tests.broker_ext.bridges.steps import IN, bridge, bridged, dead_letters, grant
from tests.support.mqtt import running
from tests.support.ports import free_port
from tests.support.waiting import until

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


@pytest.mark.parametrize(("is_other_accepted", "wanted"), [(False, b"\x40\2\0\7"), (True, b"")])
def test_an_early_puback_waits_for_the_route_of_its_message(is_other_accepted, wanted):
    downloads = Downloads()
    downloads.refuse(LARGE)
    downloads.note_route("backup")
    downloads.handling(LARGE, is_too_large=True)
    downloads.connection_ended(LARGE, 2000, 100)
    downloads.note_route("primary")
    assert downloads.answer_ahead() == b""
    if is_other_accepted:
        downloads.connection_ended(None, 0, 101)
    downloads.note_route("backup")
    assert downloads.answer_ahead() == wanted


async def test_an_early_puback_reaches_the_second_address_while_the_first_is_down(remote):
    addresses = [f"mqtt://127.0.0.1:{port}" for port in (free_port(), remote.port)]
    bridges = bridged(remote.port, IN, addresses=addresses)
    async with running(bridges=bridges, max_packet_bytes=4000) as edge:
        end = await remote.accept()
        await grant(end)
        end.send_bytes(encode(Publish(2, b"in/a", 7, bytes(5000)), 5)[:2000])
        await until(lambda: dead_letters(edge))
        end.abort()
        end = await remote.accept(present=True)
        end.send_bytes(encode(Publish(10, b"in/a", 7, bytes(5000)), 5)[:2000])
        await until(lambda: bridge(edge).link and bridge(edge).link.connection.is_downloading)
        end.abort()
        end = await remote.dialled()
        assert await end.next(Puback) == Puback(7)


def test_a_retained_message_that_was_given_up_gets_one_attempt_in_each_fetch():
    value = LARGE._replace(retain=True)
    downloads, again = broken(8, download=value), value._replace(packet_id=9)
    downloads.refuse(value)
    assert handling(downloads, again) is DownloadAction.TAKE
    downloads.connection_ended(again, 2000, 100)
    assert handling(downloads, again) is DownloadAction.REFUSE_NOW
