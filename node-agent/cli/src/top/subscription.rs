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

/// The dashboard's end of [`Topics`].
#[derive(Default)]
pub(super) struct Publisher {
    flows: watch::Sender<Option<()>>,
    usage: watch::Sender<Option<()>>,
    tasks: watch::Sender<Option<String>>,
    log: watch::Sender<Option<String>>,
}

pub(super) fn channel() -> (Publisher, Topics) {
    let publisher = Publisher::default();
    let topics = Topics {
        flows: publisher.flows.subscribe(),
        usage: publisher.usage.subscribe(),
        tasks: publisher.tasks.subscribe(),
        log: publisher.log.subscribe(),
    };
    (publisher, topics)
}

impl Publisher {
    pub(super) fn publish(&self, subscription: Subscription) {
        update(&self.flows, subscription.flows.then_some(()));
        update(&self.usage, subscription.usage.then_some(()));
        update(&self.tasks, subscription.tasks_of);
        update(&self.log, subscription.log_of);
    }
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
        let ((publisher, topics), started) = (channel(), RefCell::new(Vec::new()));
        let mut following = pin!(follow(topics.log, async |task: String| {
            started.borrow_mut().push(task);
            std::future::pending::<()>().await;
        }));
        for (task, flows) in
            [(None, false), (Some("7"), false), (Some("7"), true), (Some("8"), true), (None, true)]
        {
            publisher.publish(Subscription {
                log_of: task.map(String::from),
                flows,
                ..Subscription::default()
            });
            assert!(poll!(following.as_mut()).is_pending());
        }
        assert_eq!(*started.borrow(), ["7", "8"]);
        drop(publisher);
        assert!(poll!(following.as_mut()).is_ready());
    }
}
