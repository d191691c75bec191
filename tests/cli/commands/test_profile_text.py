"""What `zrun profile` prints about a finished recording."""

from zrun.cli.commands.inspecting.profile import describe_profile
from zrun.wire.profile import Operator, Profile


def test_only_a_job_on_gpus_is_told_that_it_may_stay_slower():
    def text(kernels):
        return "\n".join(describe_profile(Profile("p", 0, "a", "done", steps=3, seconds=1.0, kernels=kernels), "a-01"))

    assert "may stay slower until `zrun restart a-01`" in text([Operator("gemm", 3, 0.5)])
    assert "slower" not in text([])
