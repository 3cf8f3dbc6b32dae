//! Random changes of a small tree, each followed by random questions.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};

use rand_core::{Rng, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus;
use rustix::fs::Access;

use crate::fixture::{Fixture, Question, on_each_file_system, settle_access_time};

const QUESTIONS: [Question; 9] = [
    Question::Content,
    Question::Content,
    Question::Stat,
    Question::Lstat,
    Question::ReadLink,
    Question::Open,
    Question::Access(Access::EXISTS),
    Question::Access(Access::READ_OK),
    Question::Access(Access::EXEC_OK),
];

fn pick<T: Copy>(random: &mut impl Rng, choices: &[T]) -> T {
    choices[random.next_u32() as usize % choices.len()]
}

fn path(random: &mut impl Rng, components: &[&str]) -> String {
    let rest: String =
        (0..pick(random, &[0, 1, 1, 2])).map(|_| format!("/{}", pick(random, components))).collect();
    format!("{}{rest}", pick(random, &["a", "b", "c"]))
}

/// Makes a change, which often fails. Symbolic links lead only downwards, so nothing outside the directory changes.
fn change(random: &mut impl Rng, fixture: &Fixture) -> io::Result<()> {
    let [first, second] = [(); 2].map(|()| fixture.dir.join(path(random, &["a", "b", "c"])));
    match random.next_u32() % 9 {
        0 | 1 => fs::create_dir(&first).map(|()| settle_access_time(&first)),
        2 => fs::write(&first, path(random, &["long"])).map(|()| settle_access_time(&first)),
        3 => symlink(path(random, &["a", "b", ".", ""]), first),
        4 => fs::rename(first, second),
        5 => fs::hard_link(first, second),
        6 => {
            fs::set_permissions(first, Permissions::from_mode(pick(random, &[0o755, 0o755, 0o644, 0o711, 0])))
        }
        7 => fs::remove_file(first),
        _ => fs::remove_dir(first),
    }
}

#[test]
#[ignore = "needs root"]
fn every_answer_equals_the_kernels() {
    on_each_file_system(|base| {
        let (mut answers, mut opens) = (0, 0);
        for seed in 0..10 {
            let mut random = Xoshiro256PlusPlus::seed_from_u64(seed);
            // The parent directories are this test's own, so `..` meets no concurrent changes.
            let mut fixture = Fixture::new(base.join(format!("{seed}/x/y")));
            for _ in 0..150 {
                let _ = change(&mut random, &fixture);
                for _ in 0..20 {
                    let relative = path(&mut random, &["a", "b", "c", ".", "..", ""]);
                    let absolute = format!("{}/{relative}", fixture.dir.display());
                    let (question, path) =
                        (pick(&mut random, &QUESTIONS), pick(&mut random, &[&relative, &absolute]));
                    if let Some(cached) = fixture.cached(question, path) {
                        opens += usize::from(matches!(question, Question::Content) && cached.0 == 0);
                        assert_eq!(
                            cached,
                            fixture.native(question, path),
                            "seed {seed}: {question:?} of {path}"
                        );
                        answers += 1;
                    }
                }
                fixture.wait_until_cached(Question::Open, "missing");
            }
        }
        assert!(answers > 5000 && opens > 50, "only {answers} answers and {opens} opens");
    });
}
