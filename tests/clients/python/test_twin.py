"""Shows that each check of the twin runs can fail, and that chance doesn't make one fail."""

import asyncio
import itertools
import unittest
from collections import Counter
from dataclasses import replace
from pathlib import Path

from twin.application import Application
from twin.generator import generate
from twin.ledger import Promise, Sent, Stored, contradictions, may_lose_records
from twin.library import LIBRARIES, Library, settings_of
from twin.scenario import Scenario
from twin.search import Trial, confirm, repeat, shrink
from twin.twins import Pair
from twin.verdict import ACCEPTED, Cost, Outcome, Symptom, acceptance, differences

SCENARIO = Scenario("java", 1, 1, "plain", "subscribe", ("idempotent",), ("a=1", "b=2"), ())


def outcome(*seconds, symptoms=(), stalled_step=None, **requests):
    costs = [Cost(it, Counter(requests)) for it in seconds]
    return Outcome(costs, {Symptom(*it) for it in symptoms}, stalled_step)


class Verdict(unittest.TestCase):
    def test_only_what_is_worse_than_every_run_on_kafka_differs(self):
        fatal = "fatal error of the producer"
        for tidelog, kafka, expected in [
            (outcome(4.9), [outcome(1)], []),
            (outcome(5.1), [outcome(1)], [(0, "slow")]),
            (outcome(5.1), [outcome(1), outcome(2)], []),
            (outcome(5.1, Produce=100), [outcome(1, Produce=100)], []),
            (outcome(5.1, Produce=25), [outcome(1, Produce=1)], [(0, "slow")]),
            (outcome(1, Fetch=71), [outcome(1, Fetch=10)], [(0, "requests Fetch")]),
            (outcome(1, stalled_step=0), [outcome(1, 1)], [(0, "slow")]),
            (outcome(1, 30, stalled_step=1), [outcome(1, 30, stalled_step=1)], []),
            (outcome(9, 30, 9), [outcome(1, 30, stalled_step=1)], [(0, "slow")]),
            (outcome(1, symptoms=[(0, "lost")]), [outcome(1)], [(0, "lost")]),
            (outcome(1), [outcome(1, symptoms=[(0, "lost")])], []),
            (
                outcome(1, 9, symptoms=[(0, "lost")]),
                [outcome(1, 1, symptoms=[(1, "lost")])],
                [(0, "lost")],
            ),
            (outcome(1, 1, symptoms=[(0, fatal)]), [outcome(1, 1, symptoms=[(1, fatal)])], []),
            (outcome(1, symptoms=[(0, fatal)]), [outcome(1)], [(0, fatal)]),
        ]:
            with self.subTest(tidelog=tidelog, kafka=kafka):
                self.assertEqual(differences(tidelog, kafka), [Symptom(*it) for it in expected])

    def test_a_run_that_is_ahead_of_kafkas_is_not_slow(self):
        kafka = Outcome([Cost(0, ended_at=10)])
        for ended_at, count in [(9, 0), (11, 1)]:
            self.assertEqual(
                len(differences(Outcome([Cost(5, ended_at=ended_at)]), [kafka])), count
            )

    def test_an_accepted_delay_has_a_cause_and_a_limit(self):
        elected = replace(SCENARIO, steps=("elect",))
        acks_1 = replace(SCENARIO, needs=("acks-1",), steps=("lose_zone 1",))
        for scenario, tidelog, is_accepted in [
            (elected, outcome(6), True),
            (SCENARIO, outcome(6), False),
            (elected, outcome(8), False),
            (elected, outcome(6, stalled_step=0), False),
            (acks_1, outcome(3.5), True),
            (acks_1, outcome(4), False),
            (acks_1, outcome(0, symptoms=[(0, "lost")]), False),
            (replace(acks_1, steps=("elect",)), outcome(3.5), False),
            (replace(acks_1, needs=("acks-all",)), outcome(3.5), False),
        ]:
            [difference] = differences(tidelog, [outcome(0)])
            self.assertEqual(bool(acceptance(scenario, difference)), is_accepted)

    def test_an_entry_has_a_kind_or_says_why_no_scenario_reaches_it(self):
        for name, entry in ACCEPTED.items():
            self.assertNotEqual(entry.kind is None, entry.unreached is None, name)

    def test_the_manual_names_each_accepted_difference(self):
        manual = (Path(__file__).parents[3] / "docs/compatibility.md").read_text()
        for name, entry in ACCEPTED.items():
            self.assertIn(entry.manual, " ".join(manual.split()), name)


class Ledger(unittest.TestCase):
    def test_each_broken_promise_shows(self):
        first = Sent("0", 0, 100, acknowledged_offset=0, promise=Promise.STORED)
        second = Sent("1", 0, 100, acknowledged_offset=-1, promise=Promise.STORED)
        for changes, names, expected in [
            ({}, "0 other 1", set()),
            ({}, "0", {"lost"}),
            ({"is_excused": True}, "0", set()),
            ({"promise": Promise.NONE}, "0", set()),
            ({}, "0 1 1", {"doubled"}),
            ({}, "1 0", {"reordered"}),
            ({}, "other 0 1", {"wrong offset"}),
            ({"promise": Promise.ABORTED}, "0 1", {"aborted record committed"}),
            ({"flaw": "future"}, "0 1", {"flawed record stored"}),
        ]:
            sent = {"0": first, "1": replace(second, **changes)}
            log = [Stored("t", 0, offset, name) for offset, name in enumerate(names.split())]
            found = {it.kind for it in contradictions(sent, log, may_reorder=False)}
            self.assertEqual(found, expected, (changes, names))

    def test_only_kafka_may_lose_records_of_acks_1(self):
        for delivery, step, on_kafka, on_tidelog in [
            ("acks-0", "read", False, False),
            ("acks-0", "deny write", True, True),
            ("acks-1", "deny write", False, False),
            ("acks-1", "elect", True, False),
            ("acks-1", "restart 1", True, False),
            ("acks-1", "lose_zone 1", True, False),
            ("acks-all", "lose_zone 1", False, False),
        ]:
            scenario = replace(SCENARIO, needs=(delivery,), steps=(step,))
            found = [may_lose_records(scenario, is_kafka) for is_kafka in (True, False)]
            self.assertEqual(found, [on_kafka, on_tidelog], (delivery, step))


class Generator(unittest.TestCase):
    def test_a_seed_gives_one_scenario_which_survives_its_json(self):
        for seed in range(50):
            self.assertEqual(Scenario.parse(str(generate(seed, 3))), generate(seed, 3))

    def test_every_step_and_every_value_is_drawn(self):
        scenarios = [generate(seed, nodes) for seed in range(3000) for nodes in (1, 3)]
        actions = {step.split()[0] for it in scenarios for step in it.steps}
        methods = {name for name in vars(Application) if not name.startswith("_")}
        self.assertEqual(actions, methods - {"play", "finish"})
        for name, library in LIBRARIES.items():
            drawn = {setting for it in scenarios if it.library == name for setting in it.settings}
            self.assertEqual(drawn, {it for key in library.values for it in library.variants(key)})


class Settings(unittest.TestCase):
    def test_a_setting_that_appears_or_disappears_is_reported(self):
        library = Library("", [], {"tls": "a=1"}, {"producer:b": [1]}, {"Why.": "c.*"})
        self.assertEqual(library.mismatches(["a", "b", "c.d"]), [])
        self.assertEqual(
            library.mismatches(["a", "e"]),
            ["e needs values or an excuse", "the library has no b", "the library has no c.*"],
        )

    def test_a_client_gets_the_last_value_for_its_role(self):
        texts = ["a=1 consumer:b=2", "producer:a=3 'c=d=e f'"]
        self.assertEqual(settings_of("producer", texts), {"a": "3", "c": "d=e f"})


class Search(unittest.TestCase):
    def search(self, scenario, is_slow_on_tidelog, is_slow_on_kafka=lambda _: False):
        async def run(scenarios):
            def one(is_slow):
                return outcome(9 if is_slow else 0)

            return [
                Pair(one(is_slow_on_kafka(it)), one(is_slow_on_tidelog(it))) for it in scenarios
            ]

        async def search():
            trial = Trial("", scenario)
            await repeat(run, [trial], 1)
            return [(await shrink(run, it)).scenario for it in await confirm(run, [trial])]

        return asyncio.run(search())

    def test_a_difference_shrinks_to_what_it_needs(self):
        scenario = replace(SCENARIO, steps=("read", "abort", "pause", "abort", "read"))
        found = self.search(scenario, lambda it: "abort" in it.steps and "b=2" in it.settings)
        self.assertEqual(found, [replace(SCENARIO, steps=("abort",), settings=("b=2",))])

    def test_a_difference_in_every_other_run_is_reported(self):
        is_slow = itertools.cycle([True, False])
        self.assertEqual(len(self.search(SCENARIO, lambda _: next(is_slow))), 1)

    def test_stalls_in_different_steps_count_together(self):
        runs = [outcome(30, stalled_step=0), outcome(0, 30, stalled_step=1), outcome(0, 0)]
        trial = Trial("", SCENARIO, [Pair(outcome(0, 0), it) for it in runs])
        self.assertEqual(trial.findings(), {Symptom(0, "slow"): 2})

    def test_a_single_slow_run_is_not_reported(self):
        runs = itertools.count()
        self.assertEqual(self.search(SCENARIO, lambda _: next(runs) == 0), [])

    def test_what_kafka_shows_in_a_later_run_is_not_reported(self):
        runs = itertools.count()
        self.assertEqual(self.search(SCENARIO, lambda _: True, lambda _: next(runs) == 9), [])
