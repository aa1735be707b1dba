//! Looks up host names, so that a silent name server costs only the connections that need a new answer.
//!
//! The system's resolver blocks a thread for up to a minute, and cannot be cancelled.
//!
//! *Invariants:*
//! - A look-up takes no thread of the runtime, and a name has at most one running.
//! - While name servers fail, a name keeps its last addresses, as in RFC 8767. An answer that it does not exist ends that.
//! - Names that were asked before cannot use up the threads of new ones.
//!
//! *Not here:* discovery by DNS records (`discovery::dns`).

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};

/// For new names, and as many for the others.
const MAX_THREADS: usize = 128;
/// How long a name with known addresses waits for an answer. Connections between nodes time out after a second.
const PATIENCE: Duration = Duration::from_millis(500);
/// A name is forgotten after this many to twice as many others have been asked.
const REMEMBERED_NAMES: usize = 50_000;
/// How glibc and macOS, and how musl describe `EAI_AGAIN`. The standard library keeps only the text.
const NO_ANSWER: [&str; 2] = ["Temporary failure in name resolution", "Try again"];

type Answer = Result<Vec<SocketAddr>, String>;

#[derive(Default)]
struct Name {
    addresses: Option<Vec<SocketAddr>>,
    is_asked: bool,
    running: Option<watch::Receiver<Option<Answer>>>,
}

struct Resolver {
    ask: Box<dyn Fn(&str) -> Answer + Send + Sync>,
    /// The names that were asked lately, and those before.
    names: Mutex<[HashMap<String, Arc<Mutex<Name>>>; 2]>,
    /// For new names, and for the others.
    threads: [Arc<Semaphore>; 2],
}

static SYSTEM: LazyLock<Arc<Resolver>> =
    LazyLock::new(|| Resolver::new(|host| (host, 0).to_socket_addrs().map(Vec::from_iter).map_err(|e| e.to_string())));

/// The addresses of a name or a literal address. The caller limits the time.
pub async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let mut addresses = SYSTEM.lookup(host).await.map_err(io::Error::other)?;
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

/// Connects to `HOST:PORT`. The caller limits the time.
pub async fn connect(address: &str) -> io::Result<TcpStream> {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "invalid socket address"))?;
    TcpStream::connect(&lookup(host.trim_matches(['[', ']']), port).await?[..]).await
}

impl Resolver {
    fn new(ask: impl Fn(&str) -> Answer + Send + Sync + 'static) -> Arc<Self> {
        let threads = [(); 2].map(|()| Arc::new(Semaphore::new(MAX_THREADS)));
        Arc::new(Self { ask: Box::new(ask), names: Mutex::default(), threads })
    }

    fn name(&self, host: &str) -> Arc<Mutex<Name>> {
        let [recent, earlier] = &mut *self.names.lock();
        if let Some(name) = recent.get(host) {
            return Arc::clone(name);
        }
        let name = earlier.remove(host).unwrap_or_default();
        if recent.len() >= REMEMBERED_NAMES {
            *earlier = std::mem::take(recent);
        }
        recent.insert(host.to_owned(), Arc::clone(&name));
        name
    }

    async fn lookup(self: &Arc<Self>, host: &str) -> Answer {
        let name = self.name(host);
        let Some(known) = name.lock().addresses.clone() else { return self.answer(host, &name).await };
        match tokio::time::timeout(PATIENCE, self.answer(host, &name)).await {
            Ok(answer) if !is_unanswered(&answer) => answer,
            _ => Ok(known),
        }
    }

    /// Joins the running look-up, or starts one.
    async fn answer(self: &Arc<Self>, host: &str, name: &Arc<Mutex<Name>>) -> Answer {
        let (running, is_asked) = {
            let name = name.lock();
            (name.running.clone(), name.is_asked)
        };
        let mut running = match running {
            Some(running) => running,
            None => self.start(host, name, is_asked).await?,
        };
        let answer = running.wait_for(Option::is_some).await.ok().and_then(|answer| answer.clone());
        answer.unwrap_or_else(|| Err("the look-up has failed; please report this as a bug".to_owned()))
    }

    async fn start(
        self: &Arc<Self>,
        host: &str,
        name: &Arc<Mutex<Name>>,
        is_asked: bool,
    ) -> Result<watch::Receiver<Option<Answer>>, String> {
        let permit = Arc::clone(&self.threads[usize::from(is_asked)]).acquire_owned().await;
        let mut locked = name.lock();
        if let Some(running) = &locked.running {
            return Ok(running.clone());
        }
        let ((sender, running), this, host, name) =
            (watch::channel(None), Arc::clone(self), host.to_owned(), Arc::clone(name));
        let work = move || {
            let (answer, _permit) = ((this.ask)(&host), permit);
            let mut name = name.lock();
            if !is_unanswered(&answer) {
                name.addresses = answer.clone().ok();
            }
            name.running = None;
            sender.send_replace(Some(answer));
        };
        let thread = std::thread::Builder::new().name("lookup".to_owned()).spawn(work);
        thread.map_err(|e| format!("start a thread to look up a name: {e}"))?;
        (locked.running, locked.is_asked) = (Some(running.clone()), true);
        Ok(running)
    }
}

fn is_unanswered(answer: &Answer) -> bool {
    answer.as_ref().is_err_and(|error| NO_ANSWER.iter().any(|text| error.ends_with(text)))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;
    use parking_lot::RwLock;

    use super::*;

    fn at(last_byte: u8) -> Answer {
        Ok(vec![SocketAddr::from(([192, 0, 2, last_byte], 0))])
    }

    #[tokio::test]
    async fn a_name_keeps_its_addresses_while_servers_fail_but_not_once_it_has_moved_or_gone() {
        let failed = || Err(format!("failed to lookup address information: {}", NO_ANSWER[0]));
        let gone = || Err("Name or service not known".to_owned());
        let answers = Mutex::new(vec![failed(), at(1), failed(), at(2), gone(), failed()].into_iter());
        let resolver = Resolver::new(move |_| answers.lock().next().unwrap());
        let name = resolver.name("pager");
        for expected in [failed(), at(1), at(1), at(2), gone(), failed()] {
            let answer = resolver.lookup("pager").await;
            // On a slow machine, the known addresses may come first.
            let running = name.lock().running.clone();
            match running {
                Some(mut running) => drop(running.wait_for(Option::is_some).await),
                None => assert_eq!(answer, expected),
            }
        }
    }

    #[tokio::test]
    #[expect(clippy::await_holding_lock, reason = "the lock is the silence")]
    async fn silent_names_take_a_thread_each_up_to_a_limit_and_hold_up_no_other() {
        let (silence, asked) = (Arc::new(RwLock::new(())), Arc::new(AtomicUsize::new(0)));
        let (gate, count) = (Arc::clone(&silence), Arc::clone(&asked));
        let resolver = Resolver::new(move |host| {
            if host != "localhost" {
                count.fetch_add(1, Ordering::Relaxed);
                drop(gate.read());
            }
            at(1)
        });
        let hosts = Vec::from_iter((0..2 * MAX_THREADS).map(|n| format!("host-{n}")));
        for host in &hosts {
            assert_eq!(resolver.lookup(host).await, at(1));
        }
        let _silence = silence.write();
        for host in hosts.iter().flat_map(|host| [host; 3]) {
            assert!(tokio::task::unconstrained(resolver.lookup(host)).now_or_never().is_none());
        }
        assert_eq!(resolver.lookup("localhost").await, at(1), "a new name");
        assert_eq!(resolver.lookup(&hosts[MAX_THREADS]).await, at(1), "a known name without a thread");
        assert!(asked.load(Ordering::Relaxed) <= hosts.len() + MAX_THREADS);
        assert_eq!(resolver.threads[1].available_permits(), 0);
    }
}
