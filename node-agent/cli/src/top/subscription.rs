//! Passes the dashboard's [`Subscription`] to the loops that fetch its parts.

use tokio::sync::watch;
use tui::Subscription;

/// The argument of one part of the subscription, or `None` while the dashboard does not show that part.
pub(super) type Topic<T> = watch::Receiver<Option<T>>;

/// The parts of the subscription. Each has a channel of its own, so that a change restarts only its loop.
pub(super) struct Topics {
    pub(super) flows: Topic<()>,
    pub(super) usage: Topic<()>,
    pub(super) tasks: Topic<String>,
    pub(super) log: Topic<String>,
}

/// Returns the function with which the dashboard publishes its subscription, and the topics that it changes.
pub(super) fn channel() -> (impl Fn(Subscription), Topics) {
    let (flows, usage) = (watch::Sender::new(None), watch::Sender::new(None));
    let (tasks, log) = (watch::Sender::new(None), watch::Sender::new(None));
    let topics = Topics {
        flows: flows.subscribe(),
        usage: usage.subscribe(),
        tasks: tasks.subscribe(),
        log: log.subscribe(),
    };
    let publish = move |subscription: Subscription| {
        update(&flows, subscription.flows.then_some(()));
        update(&usage, subscription.usage.then_some(()));
        update(&tasks, subscription.tasks_of);
        update(&log, subscription.log_of);
    };
    (publish, topics)
}

fn update<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| std::mem::replace(current, value) != *current);
}

/// Runs `fetch` while the topic is subscribed, and restarts it on each change. Returns when the dashboard has exited.
pub(super) async fn follow<T: Clone>(mut topic: Topic<T>, fetch: impl AsyncFn(T)) {
    loop {
        let wanted = topic.borrow_and_update().clone();
        let fetching = async {
            if let Some(wanted) = wanted {
                fetch(wanted).await;
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            changed = topic.changed() => if changed.is_err() { return },
            () = fetching => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn only_a_change_of_its_own_topic_restarts_a_loop() {
        let ((publish, topics), started) = (channel(), RefCell::new(Vec::new()));
        let mut following = pin!(follow(topics.log, async |task: String| {
            started.borrow_mut().push(task);
            std::future::pending::<()>().await;
        }));
        for (task, flows) in
            [(None, false), (Some("7"), false), (Some("7"), true), (Some("8"), true), (None, true)]
        {
            publish(Subscription { log_of: task.map(String::from), flows, ..Subscription::default() });
            assert!(poll!(following.as_mut()).is_pending());
        }
        assert_eq!(*started.borrow(), ["7", "8"]);
        drop(publish);
        assert!(poll!(following.as_mut()).is_ready());
    }
}
