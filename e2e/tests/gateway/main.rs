//! End-to-end tests of the gateway: the `sluice` binary with real clients and apiservers.

mod acceptance;
mod admin;
mod behind;
mod bin;
mod breakers;
mod cache;
mod checks;
mod command_line;
mod controllers;
mod deploy;
mod dev;
mod discovery;
mod exec;
mod front;
mod guards;
mod inputs;
mod manual;
mod ordinary_day;
mod overload;
mod profiles;
mod protobuf;
mod replicas;
mod report;
mod setup;
mod traces;
mod upgrade;
