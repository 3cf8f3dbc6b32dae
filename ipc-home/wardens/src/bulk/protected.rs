//! Access to pages that the program itself may not read or write.
//!
//! With `proc_mem.force_override=ptrace`, the default since Linux 7.1, `/proc/PID/mem` overrides page protection only
//! for the thread that traces the process. That is the warden's main thread, so the pages thread hands it the batches
//! that it was refused.

use std::io;

use tokio::sync::{mpsc, oneshot};

type MemoryAccess = Box<dyn FnOnce() + Send>;

/// A handle that runs accesses to pages such as `PROT_NONE` ones on the warden's main thread, which is the processes'
/// ptrace tracer.
#[derive(Clone, Debug)]
pub(super) struct Tracer(mpsc::UnboundedSender<MemoryAccess>);

impl Tracer {
    /// Serves accesses to protected pages on the calling thread, until the last handle is dropped.
    pub(super) fn on_this_thread() -> Tracer {
        let (tracer, mut accesses) = Tracer::channel();
        tokio::task::spawn_local(async move {
            while let Some(access) = accesses.recv().await {
                access();
            }
        });
        tracer
    }

    pub(super) fn channel() -> (Tracer, mpsc::UnboundedReceiver<MemoryAccess>) {
        let (sender, accesses) = mpsc::unbounded_channel();
        (Tracer(sender), accesses)
    }

    /// Runs a read or write of a process's memory on the thread that traces it. It must not wait for a page fault,
    /// which that thread may have to serve.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        access: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (done, result) = oneshot::channel();
        // A failure to send drops `done`, which is reported below.
        let _ = self.0.send(Box::new(move || drop(done.send(access()))));
        result.await.map_err(|_| io::Error::other("the warden is shutting down"))?
    }
}
