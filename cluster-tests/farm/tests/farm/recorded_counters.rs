//! Checks the policy's decisions for the recorded counters of real programs.

use std::collections::BTreeSet;

use farm::counters::{Row, departures, parse};

fn recording(name: &str) -> String {
    std::fs::read_to_string(format!("{}/recordings/counters/{name}.csv", env!("CARGO_MANIFEST_DIR")))
        .expect("the recording must exist")
}

/// Returns the processes that leave, and checks that they use all three guests.
fn spread<'a>(name: &str, rows: &[Row<'a>]) -> Vec<Row<'a>> {
    let (leaving, guests): (Vec<_>, BTreeSet<_>) = departures(rows).into_iter().unzip();
    assert_eq!(guests.len(), 3, "{name}: {leaving:#?}");
    leaving
}

#[test]
fn threads_stay_at_home() {
    let text = recording("sk-forest");
    let leaving = departures(&parse(&text).unwrap());
    assert!(leaving.is_empty(), "{leaving:#?}");
}

#[test]
fn python_workers_leave_soon_after_their_imports_and_their_parent_stays() {
    for name in ["dask", "joblib-memmap", "numpy-pool", "pytest", "sk-grid"] {
        let text = recording(name);
        let rows = parse(&text).unwrap();
        let leaving = spread(name, &rows);
        assert_eq!(leaving.len(), 3, "{name}: one of four workers must stay: {leaving:#?}");
        for worker in leaving {
            assert_ne!(worker.process, 1, "{name}");
            let own = || rows.iter().filter(|row| row.process == worker.process);
            let all_code_kib = own().map(|row| row.code_kib).max().unwrap();
            assert!(worker.code_kib >= all_code_kib / 10 * 9, "{name}: {worker:?} of {all_code_kib} KiB");
            let loaded = own().find(|row| row.code_kib == all_code_kib).unwrap();
            assert!(worker.cpu_s < loaded.cpu_s + 0.8, "{name}: {worker:?} had loaded at {loaded:?}");
        }
    }
}

#[test]
fn tasks_leave_and_their_dispatchers_stay() {
    for (name, task) in [
        ("control", "perl"),
        ("go-build", "compile"),
        ("par-ffmpeg", "ffmpeg"),
        ("par-pipe", "xz"),
        ("par-xz", "xz"),
    ] {
        let text = recording(name);
        let leaving = spread(name, &parse(&text).unwrap());
        assert!(leaving.iter().all(|row| row.name == task), "{name}: {leaving:#?}");
    }
}
