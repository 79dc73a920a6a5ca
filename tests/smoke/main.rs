//! The first tier's tests of the real binary: kills, power losses, failovers and released data.
//!
//! They need only the Python clients, and pass with an unoptimised build on a busy machine.

mod a_new_transaction_coordinator_takes_over;
mod backup_commands;
mod first_commands;
mod first_start;
mod groups;
mod kill_under_load;
mod kills_lose_nothing;
mod mirror_commands;
mod quickstart;
mod released_formats;
mod released_power_cuts;
mod scram_users;
mod teams;
mod user_import;
mod wrong_guesses;
