"""Distinguishing a coordinator outage from a network partition."""

import pytest

from zrun.agent.decisions.partition import RETURN_S, Connectivity, PartitionDetector, requires_lease
from zrun.wire.order import JobOrder, LaunchPlan, Lease, Order, Peer

LEASE_S = 3.0
BEAT_S = 0.6


class Story:
    """Node a, whose peer is b; the coordinator answers each report until it goes away."""

    def __init__(self) -> None:
        self.now = 0.0
        self.serial = 0
        self.reach = PartitionDetector(0.0)

    def goes(self, seconds: float, *, heard: bool, peer_age: float | None = None, grows: bool = True) -> Connectivity:
        """`peer_age`: of b's contact with the coordinator, as b tells it all the time; None: b does not answer."""
        began = self.now
        for _ in range(round(seconds / 0.05)):
            self.now += 0.05
            self.reach.tick(self.now)
            if self.now % BEAT_S < 0.05:
                self.serial += 1
                self.reach.record_report_sent(self.serial)
                if heard:
                    self.reach.record_ack(self.serial)
            if peer_age is not None:
                self.reach.record_peer_reply("toy", "b", peer_age + (self.now - began if grows else 0.0), LEASE_S)
        return self.reading

    @property
    def reading(self) -> Connectivity:
        return self.reach.assess("toy", ["b"], LEASE_S).connectivity


def test_acknowledged_reports_raise_no_partition_suspicion() -> None:
    assert Story().goes(60, heard=True) is Connectivity.IN_TOUCH


def test_training_continues_indefinitely_if_no_peer_reaches_the_coordinator() -> None:
    story = Story()
    story.goes(10, heard=True)
    assert story.goes(600, heard=False, peer_age=0.3) is Connectivity.COORDINATOR_AWAY


def test_a_silent_peer_means_a_partition_and_stops_the_ranks_within_the_lease() -> None:
    story = Story()
    story.goes(10, heard=True)
    assert story.goes(2.0, heard=False) is Connectivity.DOUBT
    assert story.goes(0.7, heard=False) is Connectivity.CUT_OFF


def test_a_peer_that_reaches_the_coordinator_means_a_partition_and_stops_the_ranks_within_the_lease() -> None:
    story = Story()
    story.goes(10, heard=True)
    assert story.goes(2.7, heard=False, peer_age=0.2, grows=False) is Connectivity.CUT_OFF


def test_a_peer_lost_while_the_coordinator_is_down_means_cut_off() -> None:
    story = Story()
    story.goes(10, heard=True)
    story.goes(60, heard=False, peer_age=0.3)
    assert story.goes(1.5, heard=False) is Connectivity.CUT_OFF


def test_the_backlog_of_acknowledgments_after_an_outage_stops_no_worker() -> None:
    story = Story()
    story.goes(10, heard=True)
    unanswered = story.serial + 1
    story.goes(30, heard=False, peer_age=0.3)
    for serial in range(unanswered, story.serial + 1):
        story.reach.record_ack(serial)
        assert story.reading is not Connectivity.CUT_OFF
    assert story.reading is Connectivity.IN_TOUCH
    assert story.goes(2.7, heard=False, peer_age=0.2, grows=False) is Connectivity.CUT_OFF  # a new partition


def test_a_peer_that_reconnects_first_does_not_imply_a_partition_yet() -> None:
    story = Story()
    story.goes(10, heard=True)
    story.goes(30, heard=False, peer_age=0.3)
    assert story.goes(RETURN_S / 2, heard=False, peer_age=0.1, grows=False) is Connectivity.COORDINATOR_AWAY
    assert story.goes(RETURN_S, heard=False, peer_age=0.1, grows=False) is Connectivity.CUT_OFF
    assert story.goes(1.0, heard=True) is Connectivity.IN_TOUCH


def test_an_agent_stall_is_not_a_partition() -> None:
    story = Story()
    story.goes(10, heard=True)
    story.now += 20.0
    story.reach.tick(story.now)
    assert story.reading in {Connectivity.IN_TOUCH, Connectivity.DOUBT}


def test_a_late_ack_of_an_old_report_is_no_fresh_contact() -> None:
    story = Story()
    story.goes(10, heard=True)
    story.serial += 1
    story.reach.record_report_sent(story.serial)
    old = story.serial
    story.goes(2.8, heard=False)
    story.reach.record_ack(old)
    assert story.reading is Connectivity.CUT_OFF


def test_an_order_after_a_long_silence_is_not_obeyed_until_a_report_is_acknowledged() -> None:
    story = Story()
    story.goes(10, heard=True)
    assert not story.reach.too_late(LEASE_S)
    story.goes(LEASE_S, heard=False)
    assert story.reach.too_late(LEASE_S)
    story.goes(1, heard=True)
    assert not story.reach.too_late(LEASE_S)


def test_an_order_that_has_waited_through_an_agent_stall_of_a_lease_is_not_obeyed() -> None:
    story = Story()
    story.goes(10, heard=True)
    story.now += LEASE_S
    story.reach.tick(story.now)
    story.reach.record_ack(story.serial)  # the order answers a report from before the stall
    assert story.reach.too_late(LEASE_S)
    story.goes(1, heard=True)
    assert not story.reach.too_late(LEASE_S)


def test_only_an_order_to_run_under_a_lease_can_be_too_late() -> None:
    def order(lease: Lease) -> Order:
        plan = LaunchPlan(1, 0, 1, 1, "m", 0, [Peer("a")], lease=lease)
        return Order("boot", 1, {"toy": JobOrder(run=plan)})

    assert requires_lease(order(Lease.SHARED))
    assert not requires_lease(order(Lease.NONE))
    assert not requires_lease(Order("boot", 1, {"toy": JobOrder(attempt=1)}))


def test_a_single_node_job_under_a_lease_has_no_peer_to_confirm_an_outage() -> None:
    story = Story()
    story.goes(10, heard=True)
    story.goes(2.7, heard=False)
    assert story.reach.assess("toy", [], LEASE_S).connectivity is Connectivity.CUT_OFF


@pytest.mark.parametrize("sign_of_life", [None, "coordinator", "peer", "collective"])
def test_a_leaving_node_gives_up_the_save_only_if_all_is_silent(sign_of_life):
    story = Story()
    story.goes(20, heard=False)
    story.reach.begin_leaving()
    assert not story.reach.describe_lost_save("toy", ["b"], joint_at=0.0)

    story.goes(9, heard=sign_of_life == "coordinator", peer_age=0.0 if sign_of_life == "peer" else None)
    joint_at = story.now if sign_of_life == "collective" else 0.0
    assert bool(story.reach.describe_lost_save("toy", ["b"], joint_at)) is (sign_of_life is None)
