//! Root, and one user, at work on files and processes that another user has prepared.

use cluster_tests::harness::Tests;

mod scene;
mod verbs;

pub(crate) fn add_tests(tests: Tests) -> Tests {
    tests
        .plain("every_path_and_pid_of_the_command_line_has_a_case", verbs::every_path_and_pid_has_a_case)
        .on_namespaces("no_verb_is_misled_by_what_another_user_has_prepared", || {
            scene::run_cases("verbs.txt", 2)
        })
        .on_namespaces("a_change_between_check_and_use_has_no_effect", || scene::run_cases("pauses.txt", 1))
        .on_namespaces("a_change_between_check_and_use_has_no_effect_across_nodes", || {
            scene::run_cases("pauses_across_nodes.txt", 2)
        })
}
