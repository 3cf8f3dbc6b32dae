//! Links the lab's copy of `homing` at a fixed address.
//!
//! In the test build, applying its relocations would take much of the time of a command, and a test runs dozens.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo::rustc-link-arg-bin=lab-homing=-no-pie");
    }
}
