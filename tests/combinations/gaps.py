"""What zrun cannot do yet. Each gap excuses one check, which must then fail. Delete a gap when you close it."""

from tests.combinations import checks


def gaps_of(row):
    """Return the checks that this row is expected to fail, each with the missing behaviour."""
    gaps = {}
    if row.event == "resize" and row.loop in ("trainer", "lightning"):
        gaps[checks.check_rates] = "after a change of the global batch, the learning rate jumps"
        if row.loop == "trainer" or row.data == "stream":
            gaps[checks.check_samples] = "after a change of the global batch, samples are repeated or omitted"

    if (row.loop, row.source, row.data) == ("lightning", "regular", "workers"):
        # Lightning starts the workers before it tells the sampler the epoch.
        gaps[checks.check_samples] = "from Lightning's checkpoint, loader workers repeat the first epoch's order"
        gaps[checks.check_weights] = "the weights follow from that order"
    return gaps
