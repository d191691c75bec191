"""`zrun stacks` while a job is restarting."""

from zrun.cli.main import main


def test_a_recovering_job_shows_the_stacks_of_its_incident(make_run, coordinator, capsys):
    fake = coordinator(make_run("gpt2-0000aa"))
    fake.status = {**fake.status, "state": "RECOVERING", "attempt": 1, "incidents": [{"id": 1, "attempt": 1}]}
    fake.answers["/api/jobs/gpt2-0000aa/incidents/1"] = {"stack_groups": [{"ranks": [1], "stack": "sleep"}]}
    assert main(["stacks"]) == 0
    out, err = capsys.readouterr()
    assert out == "rank 1:\n    sleep\n\n"
    assert "incident 1" in err

    assert main(["stacks", "--rank", "7"]) == 1
    assert "there is no stack trace of rank 7" in capsys.readouterr().err
