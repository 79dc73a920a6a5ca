//! The load tool against a mock broker in this process.

mod loads;
mod mock;
mod progress;
mod proxy;
mod reports;
mod stop;
mod verify;
