"""Records a training's weights, rates and batches, and compares a resumed attempt with that record.

Other packages use `verification.Verifier`, which decides when to run `save_recorder`, `checkpoint_check`,
`restored_state` and `step_checks`. Those build on one module for each kind of record:

    weights             a digest from each save (stored by `references`), or from zrun's own restore
    beginning           the weights and rates of the job's first steps, to which a restart must not go back
    optimizer_state     a sample from the same moments
    learning_rates      the rates of every update
    high_losses         the losses around each save, far above which a restart must not be
    repeated_steps      the record of each step that is repeated, from `step_recorder` and the record of batches
"""
