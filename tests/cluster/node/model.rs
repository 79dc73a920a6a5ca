//! Runs random workloads against one node and checks every response against a model.

mod batches;
mod error_codes;
mod fetch;
mod fetch_session;
mod offset_requests;
mod partition_log;
mod producers;
mod topic_settings;
mod workload_step;
mod world;

use std::panic;

use tidelog_tests::{node::Options, seeded_random::Random};

use self::{workload_step::Step, world::World};

/// The number of steps in a workload.
const STEPS: u64 = 500;

#[test]
fn every_response_matches_the_model() {
    run_workloads(Options::default().small_bounds(), 1);
}

#[test]
fn every_response_matches_the_model_across_power_losses() {
    run_workloads(Options::default().small_bounds().power_loss(), 3);
}

fn run_workloads(options: Options, first_seed: u64) {
    for seed in tidelog_testkit::seeds(first_seed, 2) {
        let mut world = World::new(options.clone().expect_torn_tails());
        for number in 0..STEPS {
            // Each step has its own generator, so its random draws don't affect other steps.
            let mut random = Random::from_seed(seed ^ number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
            let step = Step::choose(&mut random, &world);
            let played = panic::catch_unwind(panic::AssertUnwindSafe(|| {
                world.run_step(&step, &mut random);
            }));
            if let Err(failure) = played {
                let before: Vec<_> = world.history.iter().rev().take(12).collect();
                eprintln!("TIDELOG_SEED={seed} failed at step {number}: {step:?}");
                eprintln!("before it, the latest first: {before:#?}");
                panic::resume_unwind(failure);
            }
            world.history.push(step);
        }
        world.read_everything();
        eprintln!("TIDELOG_SEED={seed}: {}", world.summary());
    }
}
