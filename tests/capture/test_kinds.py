"""Each kind of state that a loop may have is resumed exactly, or else refused by name.

The loop has ten steps in an epoch. It is saved at step 24 and killed at step 28.
"""

import pytest
from tests.capture.attempts import KILLED, SAVED
from tests.support.capture.scripts import script

PATIENT = """
def patient():
    last, left = -1, 3
    for epoch in range(9):
        yield epoch
        left -= step > last
        last = step
        if left < 0: return
"""

NATIVE = "import ctypes; native = ctypes.CDLL(None); native.srand(1)"
RULES = """
class Rule:
    def __init__(self, key, *others):
        self.key, self.others, self.uses = key, set(others), []
        self.check = lambda settings: key in settings
        self.weight = torch.ones(3)
first = Rule("steps")
rules = {first, Rule("rate", first), Rule("rate", first), (Rule("seed"), 1), "name", model[0].weight}
first.owner = types.SimpleNamespace(rules=rules, frozen=frozenset({first, first.check}), layer=model[0])
"""

ENDLESS = """
class Shuffles:
    def __iter__(self):
        generator = torch.Generator().manual_seed(3)
        while True:
            yield from torch.randperm(40, generator=generator).view(10, 4).tolist()
class Warm(DataLoader):
    def __init__(self):
        super().__init__(data, batch_sampler=Shuffles())
        self.endless = super().__iter__()
    def __iter__(self):
        for _ in range(10):
            yield next(self.endless)
loader = Warm()
"""

WEIGHTS = """
def weights(values):
    while True:
        LOOP
stream = weights([1 + number / 100 for number in range(37)])
"""

LAZY = """
import fault
lazy import colorsys, nowhere
lazy from fractions import Fraction
lazy from textwrap import nothing
lazy from wave import open as open_wave
def unused():
    return nowhere, nothing
"""

EXACT = {
    "lazy imports, of which the loop uses some once": script(
        after="if step == 15: colorsys.rgb_to_hls(0, 0, 0), Fraction(1), open_wave"
    ).replace("import fault", LAZY),
    "a generator that loops over the iterator of a list": script(
        set_up=WEIGHTS.replace("LOOP", "for value in iter(values): yield value"), before="x = x * next(stream)"
    ),
    "one pass that spans the epochs": script(set_up=ENDLESS, header="number, x in enumerate(tqdm(loader))"),
    "one pass that spans the epochs, with workers and without a counter": script(
        set_up=ENDLESS.replace("Shuffles())", "Shuffles(), num_workers=1, multiprocessing_context='fork')")
    ),
    "an iterator of which each epoch takes a part": script(
        set_up="batches = iter(DataLoader(data, 1, shuffle=True))", header="_, x in zip(range(10), batches)"
    ),
    "more generators in a dataset than a loader's state holds": script(
        set_up="data.generators = [random.Random(seed) for seed in range(140)]",
        before="x = x + data.generators[-1].random()",
    ),
    "constant sets of objects": script(set_up=RULES, after="assert first in rules", result="len(rules)"),
    "a header whose calls are only named like those of itertools": script(
        set_up="""
        def chain(rows):
            return rows.split(8)
        """,
        header="number, x in enumerate(chain(data.rows.repeat(2, 1)))",
    ),
    "cached results that have state": script(
        set_up="""
        @functools.lru_cache(8)
        def statistics():
            return {"seen": 0}
        @functools.cache
        def noise(seed):
            return np.random.default_rng(seed)
        others = functools.cache(np.random.default_rng)
        statistics(), noise(seed=3), others(4)
        """,
        after="statistics()['seen'] += len(x)",
        epilogue="data.scale += noise(seed=3).normal() / 100 + others(4).normal() / 100",
        result="statistics()",
    ),
    "caches that training fills and reorders": script(
        set_up="""
        @functools.lru_cache(8)
        def mask(size, *, scale):
            return torch.ones(size) * scale
        count = functools.lru_cache(8)(lambda name: [0]); count("a"), count("b")
        rate = functools.cache(lambda epoch: 0.01 / (1 + epoch))
        """,
        before="x = x * mask(4, scale=1 + step // 7); optimizer.param_groups[0]['lr'] = rate(epoch)",
        epilogue="count('b')[0] += 1; count('a')[0] += 2",
        result="count('a'), count('b')",
    ),
    "rows of large data that change later": script(
        set_up="""
        class Row:
            def __init__(self): self.ids = [0]
        plain = [{"ids": [0, 1]} for _ in range(3000)]
        objects = {number: Row() for number in range(3000)}
        tensors, table = [torch.zeros(2) for _ in range(3000)], np.array([[0], [0, 1]], dtype=object)
        order, current, kept = plain[:40], plain[0], None
        """,
        prologue="random.shuffle(order)",
        after="""
        if step == 7:
            current, kept = plain[2900], (plain[8]["ids"], objects[9].ids, tensors[2000][1:], table[1])
        if step == 35:
            current["ids"][0] += 1; order[0]["ids"][1] += 1
            for part in kept: part[0] += 1
        """,
        result="plain[2900], plain[:40], objects[9].ids, tensors[2000], table[1]",
    ),
    "a tensor in the middle of an array": script(
        set_up="array = np.zeros((9, 4), np.float32); window = torch.from_numpy(array[0])",
        before="x = x + window; array += 0.01",
        after="if step == 7: window = torch.from_numpy(array[5])",
    ),
    "sets whose order matters or does not": script(
        set_up="pool = set(range(0, 600, 3)); seen = set()",
        after="pool -= set(list(pool)[3:7]); seen.update(random.sample(range(10**6), 9))",
        result="list(pool), sorted(seen)",
    ),
    "an outer generator that a variable holds": script(set_up=f"{PATIENT}\nepochs = patient()", result="step").replace(
        "for epoch in range(4)", "for _, epoch in enumerate(epochs)"
    ),
    "methods with state, spawned generators and a flag that a signal could set too": script(
        set_up="""
        def counting(method):
            calls = 0
            def counted(self):
                nonlocal calls
                calls += 1
                return method(self) + calls
            return counted
        class Judge:
            @counting
            def score(self, history=[]):
                history.append(step)
                return sum(history)
        judge, parent, is_done = Judge(), np.random.default_rng(0), False
        def on_signal(*_):
            nonlocal is_done
            is_done = True
        signal.signal(signal.SIGUSR1, on_signal)
        """,
        after="if step == 5: is_done = True",
        epilogue="data.scale += judge.score() / 1000 + parent.spawn(1)[0].random()",
        result="is_done",
    ),
    "a stream, and a while loop in its last pass": script(
        set_up="""
        class Stream(torch.utils.data.IterableDataset):
            def __iter__(self):
                return iter(data.rows)
        loader, epoch = DataLoader(Stream(), 4), 0
        """,
        prologue="epoch += 1",
    ).replace("for epoch in range(4)", "while epoch < 3"),
    "a sampler that counts its epochs": script(
        set_up="""
        class Buckets:
            epoch = 0
            def __init__(self):
                self.calls = 0
            def __iter__(self):
                self.epoch += 1
                self.calls += 1
                return iter(np.random.default_rng(self.epoch + self.calls).permutation(40).reshape(10, 4).tolist())
        loader = DataLoader(data, batch_sampler=Buckets())
        """,
        result="loader.batch_sampler.epoch",
    ),
    "a sampler that shuffles its list in place": script(
        set_up="""
        class Deck:
            def __init__(self):
                self.cards = list(range(40))
                self.dealer = np.random.default_rng(5)
            def __iter__(self):
                self.dealer.shuffle(self.cards)
                yield from self.cards
        loader = DataLoader(data, 4, sampler=Deck())
        """,
        result="loader.sampler.cards",
    ),
    "a stream that counts its epochs": script(
        set_up="""
        class Stream(torch.utils.data.IterableDataset):
            def __init__(self):
                self.epoch = 0
            def __iter__(self):
                self.epoch += 1
                return iter(data.rows[np.random.default_rng(self.epoch).permutation(40)])
        loader = DataLoader(Stream(), 4)
        """,
    ),
    "values of many types": script(
        set_up="""
        @dataclasses.dataclass(slots=True)
        class Slots:
            count: int = 0
        def counter():
            calls = 0
            def count():
                nonlocal calls
                calls += 1
                return calls
            return count
        slots, count, window, seen = Slots(), counter(), collections.deque(maxlen=3), set()
        groups, array, generator = collections.defaultdict(list), np.zeros(6), np.random.default_rng(0)
        alias, half, shared = torch.from_numpy(array), array[3:], multiprocessing.Value("i", 0)
        numbers, rates, per_weight = itertools.count(5), iter([0.5] * 30 + [0.25] * 10), {}
        history = [0] * 50_000
        corpora = {"train": "a" * 70_000, "others": ["b" * 70_000, []]}
        """,
        after="""
        corpora["others"][1].append(corpora["train"][step])
        slots.count += count(); window.append(loss.item()); seen.add(step % 7); Rows.scale *= 1.001
        groups[step % 3].append(np.float32(step)); half += generator.random(); shared.value += next(numbers)
        per_weight[model[0].weight] = per_weight.get(model[0].weight, 0) + next(rates); history[1001 + step] += 1
        """,
        result="""slots.count, list(window), sorted(seen), float(sum(groups[1])), alias, shared.value,
        list(per_weight.values()), sum(history)""",
    ),
    "a prologue that changes state, and objects from earlier epochs": script(
        set_up="best = average = None; model[0].requires_grad_(False)",
        prologue="""
        optimizer.param_groups[0]["lr"] *= 0.5; data.scale *= 1.1
        if epoch == 1:
            model.requires_grad_(True)
            loader = DataLoader(data, 4, shuffle=True, generator=torch.Generator().manual_seed(3))
        """,
        after="""
        if step == 5:
            average = copy.deepcopy(model)
        for slow, fast in zip(average.parameters() if average else (), model.parameters()):
            slow.data.lerp_(fast.data, 0.1)
        """,
        epilogue="if epoch == 0: best = copy.deepcopy(model.state_dict())",
        result="best, average.state_dict()",
    ),
    "a permutation in a variable": script(
        prologue="order = torch.randperm(40)", header="rows in order.split(4)", before="x = data.rows[rows]"
    ),
    "two loaders in a progress bar": script(
        set_up="other = DataLoader(data, 4, shuffle=True)",
        prologue="bar = tqdm(enumerate(zip(loader, other)))",
        header="number, (x, y) in bar",
        before="x = x + y * number / 10; bar.set_description('training')",
    ),
    "a prefetcher": script(
        set_up="""
        class Prefetcher:
            def __init__(self, loader):
                self.batches = iter(loader)
                self.ahead = next(self.batches)
            def __iter__(self):
                return self
            def __next__(self):
                if self.ahead is None:
                    raise StopIteration
                batch, self.ahead = self.ahead, next(self.batches, None)
                return batch
        """,
        header="x in Prefetcher(loader)",
    ),
    "persistent workers": script(
        set_up="""
        loader = DataLoader(data, 4, shuffle=True, num_workers=1, persistent_workers=True, multiprocessing_context="fork")
        validation = DataLoader(data, 20, num_workers=1, persistent_workers=True, multiprocessing_context="fork")
        total = 0
        """,
        epilogue="total += sum(x.sum() for x in validation)",
        result="total",
    ),
    "two optimizers whose gradients outlive the step": script(
        set_up="critic = nn.Linear(4, 1); gain = torch.ones(1, requires_grad=True)\n"
        "slow = torch.optim.SGD([*critic.parameters(), gain], 0.01, momentum=0.9)",
        after="""
        (critic(x) * gain).square().mean().backward()
        slow.step()
        if step % 5 == 0:
            slow.zero_grad()
        """,
        result="critic.state_dict(), gain",
    ),
    "a file that is being read": script(
        set_up="open('rates', 'w').write('1\\n2\\n3\\n4\\n'); rates = open('rates')",
        prologue="optimizer.param_groups[0]['lr'] = 0.01 / int(rates.readline())",
    ),
    "logs that the set-up empties and the prologue adds to": script(
        set_up="log = open('log.txt', 'w+'); print('step,loss', file=log); open('epochs.csv', 'w').close()",
        prologue="print('epoch', epoch, 'at', step, file=log)\nwith open('epochs.csv', 'a') as rows: print(step, file=rows)",
        after="print(step, loss.item(), file=log)",
    ),
    "a counter that is named like the loop's limit": script(
        set_up="config = types.SimpleNamespace(epochs=4); meter = types.SimpleNamespace(epochs=0.0)",
        after="meter.epochs = step / 10",
        result="meter.epochs",
    ).replace("range(4)", "range(config.epochs)"),
    "a clock and a temporary folder": script(
        set_up="""
        import shutil
        began = time.time()
        os.makedirs("../temporary", exist_ok=True); shutil.rmtree("../temporary"); os.mkdir("../temporary")
        folder = tempfile.mkdtemp(dir="../temporary")
        """,
        prologue="open(folder + '/a', 'w').close(); os.remove(folder + '/a')",
        after="assert began >= os.stat(folder + '/..').st_ctime - 0.1",
    ),
    "large data that stays as it is": script(
        set_up="""
        import pandas
        table = pandas.DataFrame({"text": ["a", "b"], "label": [1, 2]})
        tokens = [{"ids": [row, 2, 3]} for row in range(50_000)]
        features = torch.randn(500_000)
        """,
        before="x = x + features[step] + tokens[step]['ids'][0] / 100 + table.label[1] / 10",
    ),
    "a compiled model, whose graphs stay the same": script(
        set_up="""
        from torch._dynamo.testing import CompileCounter
        compiled = [CompileCounter()]
        model = torch.compile(model, backend=compiled[0])
        frames = lambda counter=weakref.ref(compiled[0]): counter().frame_count
        """,
        result="frames()",
    ),
    "variables that must not be kept alive": script(
        set_up="large = torch.zeros(9); leaks = 0",
        after="old = weakref.ref(large); large = torch.zeros(9); leaks += old() is not None",
        result="leaks",
    ),
}

AT_ONCE = {
    "a set that gets another object": (
        script(set_up=RULES, epilogue="rules.add(Rule(epoch))"),
        "main.rules is a set of objects that training changes",
    ),
    "a set whose member changes": (
        script(set_up=RULES, epilogue="next(one for one in rules if type(one) is tuple)[0].uses.append(epoch)"),
        "main.rules is a set of objects that training changes",
    ),
    "a chain under another name": (
        script(set_up="from itertools import chain as joined", header="x in joined.from_iterable([loader])"),
        "uses itertools.chain()",
    ),
    "a header that the body changes": (
        script(header="row in range(min(10, 33 - step))", before="x = data.rows[row]"),
        "changes step",
    ),
    "a header that a call changes": (
        script(
            set_up="""
            budget = types.SimpleNamespace(left=33)
            def spend():
                budget.left -= 1
            """,
            header="row in range(min(10, budget.left))",
            before="x = data.rows[row]; spend()",
        ),
        "changes main.budget.left",
    ),
    "a header that a rare call changes": (
        script(
            set_up="""
            left = 40
            def spend():
                nonlocal left
                left -= 11
            """,
            header="row in range(min(10, left))",
            before="x = data.rows[row]\nif step % 10 == 2: spend()",
        ),
        "changes main.left",
    ),
    "a generator whose own header changes": (
        script(
            set_up="""
            budget = types.SimpleNamespace(left=33)
            def rows():
                for row in range(min(10, budget.left)):
                    yield data.rows[row]
            """,
            header="x in rows()",
            after="budget.left -= 1",
        ),
        "changes left",
    ),
    "a generator that loops over a list": (
        script(set_up=WEIGHTS.replace("LOOP", "for value in values: yield value"), before="x = x * next(stream)"),
        "main.stream is a generator that loops over a list",
    ),
    "a random header": (script(header="rows in torch.randperm(40).split(4)", before="x = data.rows[rows]"), "randperm"),
    "a cycle": (script(set_up="other = itertools.cycle(loader)", before="x = x + next(other)"), "main.other is a"),
    "native state": (
        script(
            set_up="import hashlib; digest = hashlib.md5()", after="digest.update(b'1')", result="digest.digest()[0]"
        ),
        "main.digest is a",
    ),
    "a thread that prefetches": (
        script(
            set_up="""
            def ahead(batches):
                waiting = queue.Queue(2)
                threading.Thread(target=lambda: [*map(waiting.put, [*batches, None])], daemon=True).start()
                while (batch := waiting.get()) is not None:
                    yield batch
            """,
            header="x in ahead(data.rows.split(4))",
        ),
        "thread",
    ),
    "keys that are addresses": (
        script(set_up="sums = {id(model): 0}", after="sums[id(model)] += 1"),
        "main.sums has keys",
    ),
    "a new optimizer": (
        script(prologue="if epoch == 1: optimizer = torch.optim.SGD(model.parameters(), 0.01)"),
        "creates another optimizer",
    ),
    "a new hook": (
        script(prologue="if epoch == 1: model[0].register_forward_hook(lambda module, given, result: result * 2)"),
        "_forward_hooks",
    ),
    "a global setting": (script(prologue="if epoch == 1: os.environ['PHASE'] = '2'"), "variable PHASE"),
    "a table that changes": (
        script(set_up="import pandas; table = pandas.DataFrame({'a': [0]})", after="table.loc[0, 'a'] += 1"),
        "main.table is a DataFrame",
    ),
    "a cache of random numbers": (
        script(set_up="noise = functools.cache(lambda: random.random())", epilogue="data.scale += noise() / 100"),
        "main.noise",
    ),
    "an outer generator without a counter": (
        script(set_up=PATIENT).replace("for epoch in range(4)", "for epoch in patient()"),
        "draws from patient()",
    ),
    "a header that asks the model": (
        script(
            set_up="count = lambda net: 10 + int(net[0].bias.sum() > 9)",
            header="row in range(count(model))",
            before="x = data.rows[row]",
        ),
        "uses main.model",
    ),
    "a sampler whose weights the body changes": (
        script(
            set_up="sampler = torch.utils.data.WeightedRandomSampler([1] * 40, 40); loader = DataLoader(data, 4, sampler=sampler)",
            after="sampler.weights[step % 40] *= 1.01",
        ),
        "changes the sampler of Rows",
    ),
    "a data set that changes beside its workers": (
        script(
            set_up="loader = DataLoader(data, 4, num_workers=1, multiprocessing_context='fork')",
            after="data.scale = 1 + step / 100",
        ),
        "changes Rows.scale during an epoch",
    ),
    "a mapped file that the loop fills": (
        script(
            set_up="losses = np.lib.format.open_memmap('a.npy', 'w+', 'f', (41,))", after="losses[step] = loss.item()"
        ),
        "main.losses",
    ),
    "a generator that shuffles": (
        script(
            set_up="""
            def minibatches():
                order = np.random.permutation(40)
                for start in range(0, 40, 4):
                    yield data.rows[order[start : start + 4]]
            """,
            header="x in minibatches()",
        ),
        "draws random numbers in minibatches()",
    ),
    "a counter in a library": (
        script(set_up="np.epochs = 0", epilogue="np.epochs += 1"),
        "numpy.epochs belongs to a library",
    ),
    "a counter in Python itself": (
        script(set_up="import builtins; builtins.epochs = 0", epilogue="builtins.epochs += 1"),
        "builtins.epochs belongs to a library",
    ),
    "a counter that is used twice": (script(after="for epoch in range(2): pass"), "variable epoch again"),
    "a dead weak proxy in a list": (
        script(set_up="listeners = [weakref.proxy(set())]", result="len(listeners)"),
        "main.listeners[0] is a weak proxy whose object is gone",
    ),
    "a dead weak proxy in the dataset": (
        script(set_up="data.owner = weakref.proxy(set())"),
        "main.loader.dataset.owner is a weak proxy whose object is gone",
    ),
}

ON_RESUME = {
    "a prologue that saves": (script(prologue="torch.save(model.state_dict(), f'start{epoch}.pt')"), "start2.pt"),
    "a set whose order depends on its past": (
        script(set_up="pool = set()", after="pool.update(random.sample(range(10**6), 9))", result="list(pool)"),
        "main.pool has another content, order",
    ),
    "an outer generator that no variable holds": (
        script(set_up=PATIENT).replace("for epoch in range(4)", "for _, epoch in enumerate(tqdm(patient()))"),
        "an iterator with state",
    ),
    "a prologue that changes weights": (script(prologue="model[0].weight.data.mul_(0.5)"), "changes the weights"),
    "a prologue that takes another way": (
        script(prologue="if step % 10: break", result="step"),
        "does not lead to the loop",
    ),
    "an iterator that the prologue makes from a counter": (
        script(prologue="rows = iter(range(step, step + 10))", header="row in rows", before="x = data.rows[row]"),
        "main.rows has other items",
    ),
    "a method that is replaced": (
        script(set_up="Rows.factor = lambda _: 1", epilogue="Rows.factor = lambda _: 2", result="data.factor()"),
        "Rows.factor",
    ),
    "iterations that are alike": (script(header="x in [data.rows[:4]] * 10"), "tells the iterations"),
    "state in native code": (
        script(set_up=NATIVE, before="x = x + native.rand() % 9"),
        "step 25 has another loss",
    ),
    "a graph that is kept": (
        script(set_up="gain = (model[0].bias + 1).sum()", before="(gain / 100).backward(retain_graph=True)"),
        "main.gain",
    ),
}
WITH_A_RISK = {
    "a loader that depends on a counter": (
        script(
            set_up="""
            class Counting(Rows):
                reads = 0
                def __getitem__(self, index):
                    self.reads += 1
                    return self.rows[index] + self.reads / 100
            loader = DataLoader(Counting(), 4)
            """
        ),
        "batch-differs: after the resume, the DataLoader of Counting gives other batches",
    ),
    "one pass that shuffles each epoch from the global generator": (
        script(set_up=ENDLESS.replace(", generator=generator", ""), header="number, x in enumerate(loader)"),
        "batch-differs: after the resume, the DataLoader of Rows gives other batches",
    ),
    "items whose order has a hidden source": (
        script(
            set_up=NATIVE, header="number, x in enumerate(data.rows.roll(getattr(native, 'rand')() % 40, 0).split(4))"
        ),
        "batch-differs: after the resume, the loop at train.py",
    ),
    "a kernel that advances the generator differently": (
        script(before="torch.rand(1 + ('KILL_AT' in os.environ))"),
        "generators-differ: after the resume, step 25 has other random numbers",
    ),
}
QUICK = {
    "values of many types",
    "a header that the body changes",
    "a kernel that advances the generator differently",
}


def cases(table):
    return [pytest.param(name, marks=() if name in QUICK else pytest.mark.long) for name in table]


@pytest.mark.parametrize("name", cases(EXACT))
def test_it_is_exact_with(make_loop, name):
    job = make_loop(EXACT[name])
    assert job.kill_and_resume() is None
    assert [attempt.risks + attempt.warnings for attempt in job.attempts] == [[], []]


@pytest.mark.parametrize("name", cases(AT_ONCE))
def test_it_is_refused_while_the_job_is_healthy_with(make_loop, name):
    text, named = AT_ONCE[name]
    job = make_loop(text)
    assert named in job.kill_and_resume()
    assert len(job.attempts) == 2
    assert job.attempts[0].risks


@pytest.mark.parametrize("name", cases(WITH_A_RISK))
def test_it_continues_with_a_risk_instead_of_starting_over_with(make_loop, name):
    text, named = WITH_A_RISK[name]
    job = make_loop(text)
    assert job.attempt(KILLED).risks == []
    last = job.attempt()
    assert (last.code, last.resumed_at, last.heartbeat().read().completed_step) == (0, SAVED, 40), last.story()
    (risk,) = last.risks
    assert risk.startswith(named)
    assert "agree" not in last.err()


@pytest.mark.parametrize("name", cases(ON_RESUME))
def test_the_resume_is_refused_with(make_loop, name):
    text, named = ON_RESUME[name]
    job = make_loop(text)
    assert named in job.kill_and_resume()
    assert len(job.attempts) == 3
