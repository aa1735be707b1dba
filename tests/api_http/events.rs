//! Server-sent events.

use std::time::Duration;

use reqwest::Response;

use crate::TestNode;

/// Only a broken stream takes this long.
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct EventStream {
    response: Response,
    unread: String,
}

impl EventStream {
    pub(crate) fn of(response: Response) -> Self {
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Self { response, unread: String::new() }
    }

    /// The client accepts compression, which must not hold events back.
    async fn open(node: &TestNode, tenant: &str, query: &str) -> Self {
        let request = node.client.get(format!("{}/api/v1/events?{query}", node.url)).header("X-Scope-OrgID", tenant);
        Self::of(request.send().await.unwrap())
    }

    /// Returns the topic and data of the next event, or `None` at the regular end of the stream.
    pub(crate) async fn next(&mut self) -> Option<(String, String)> {
        let read = async {
            loop {
                while let Some(end) = self.unread.find("\n\n") {
                    let message: String = self.unread.drain(..end + 2).collect();
                    if let Some((topic, data)) = message.trim_end().split_once("\ndata: ") {
                        return Some((topic.strip_prefix("event: ").unwrap().to_owned(), data.to_owned()));
                    }
                }
                self.unread.push_str(str::from_utf8(&self.response.chunk().await.unwrap()?).unwrap());
            }
        };
        tokio::time::timeout(EVENT_TIMEOUT, read).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_sends_an_event_to_its_own_tenant_only() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let mut other_tenant = EventStream::open(&node, "b", "topic=alerts&topic=rules&topic=queries").await;
    let mut unchanged = Vec::new();
    for _ in 0..3 {
        unchanged.push(other_tenant.next().await.unwrap());
    }
    let mut streams = Vec::new();
    for topic in ["alerts", "rules", "queries", "cluster"] {
        let mut stream = EventStream::open(&node, "a", &format!("topic={topic}")).await;
        let first = stream.next().await.unwrap();
        assert!(first.0 == topic && first.1.starts_with("{\"version\":\""), "{first:?}");
        streams.push((stream, first));
    }
    node.set_rule_group("a", "{name: g, interval: 1s, rules: [{alert: A, expr: vector(1)}]}").await;
    assert_eq!(node.post_form("admin/cluster/drain", &[("node", "1")]).await.status, 204);
    for (stream, first) in &mut streams {
        let second = stream.next().await.unwrap();
        assert!(second.0 == first.0 && second.1 != first.1, "{first:?} {second:?}");
    }
    assert_eq!(node.data_as(Some("a"), "status/top_queries", &[]).await["queries"][0]["caller"], "ruler");

    let mut reopened = EventStream::open(&node, "b", "topic=alerts&topic=rules&topic=queries").await;
    for event in unchanged {
        assert_eq!(reopened.next().await, Some(event));
    }
    node.stop().await;
    assert_eq!(other_tenant.next().await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_starts_with_every_topic_and_unknown_topics_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let mut stream = EventStream::open(&node, "a", "").await;
    for topic in ["alerts", "rules", "cluster", "queries"] {
        assert_eq!(stream.next().await.unwrap().0, topic);
    }
    let reply = node.api_get("events", &[("topic", "silences")]).await;
    let expected = "invalid parameter \"topic\": \"silences\" is not one of alerts, rules, cluster, queries";
    assert_eq!((reply.status, reply.json()["error"].as_str()), (400, Some(expected)));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_tenant_cannot_take_all_streams() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path()).await;
    let mut streams = Vec::new();
    for _ in 0..200 {
        streams.push(EventStream::open(&node, "a", "topic=rules").await);
    }
    let request = node.client.get(format!("{}/api/v1/events", node.url)).header("X-Scope-OrgID", "a");
    assert_eq!(request.send().await.unwrap().status(), 429);
    assert!(EventStream::open(&node, "b", "").await.next().await.is_some());
    node.stop().await;
}
