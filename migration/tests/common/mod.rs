//! A test harness that runs tests on the main thread. Tracing and creating namespaces require a single-threaded
//! process, which the built-in harness does not provide.

/// Handles the `--list` and `--ignored` queries of test runners. Otherwise runs the named tests, or all if none is
/// named.
pub(crate) fn run(tests: &[(&str, fn())]) {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let has = |wanted: &str| arguments.iter().any(|argument| argument == wanted);
    if has("--list") {
        if !has("--ignored") {
            tests.iter().for_each(|(name, _)| println!("{name}: test"));
        }
        return;
    }
    let named: Vec<_> = tests.iter().filter(|(name, _)| has(name)).collect();
    for (name, test) in if named.is_empty() { tests.iter().collect() } else { named } {
        test();
        println!("test {name} ... ok");
    }
}
