//! Fuzzes the filters, which are the only text that the dashboard parses.

use fuzzing::{Outcome, target};

use crate::common::Dashboard;

#[test]
fn filters_survive_fuzzing() {
    let valid = || {
        vec![("programs", b"2/user=ana,bo at=bravo sim".to_vec()), ("jobs", b"3/state=running 71".to_vec())]
    };
    let words: &[&[u8]] = &[b" ", b",", b"=", b"_", b"\xc4\xb0", b"\xe6\x97\xa5"];
    // Each key filters the table again, and a prompt takes only 200 characters.
    target!("filters").for_user_input().length_max(256).valid_inputs(valid).dictionary(words).run(|input| {
        let mut dashboard = Dashboard::new();
        dashboard.press(&String::from_utf8_lossy(input));
        dashboard.press("⏎");
        Outcome::accepted(&dashboard.screen().contains("unknown filter field"))
    });
}
