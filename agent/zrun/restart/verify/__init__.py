"""Records a training's weights, rates and batches, and compares a resumed attempt with that record.

Other packages use `verification.Verifier`, which decides when to record and to compare. Each of its checks knows one
kind of record, and returns `results.Result`s:

    weights             a digest from each save (stored by `references`), or from zrun's own restore
    optimizer_state     a sample from the same moments
    repeated_batches    the samples that an earlier attempt read in the steps that are repeated
    repeated_measures   under a Session, what it measured in those steps: the batch, the loss and the rate
"""
