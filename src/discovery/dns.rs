//! DNS discovery of targets.
//!
//! *Not here:* scheduling lookups and handling their failures (`discovery`).

use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::RData;

use super::target::ADDRESS_LABEL;
use crate::config::discovery::DnsKind;
use crate::model::Labels;

/// Resolves a name to targets. `port` applies to A and AAAA records.
pub(super) async fn lookup(name: &str, kind: DnsKind, port: u16) -> Result<Vec<Labels>, String> {
    if kind == DnsKind::Srv {
        // A new resolver for each lookup picks up changes to the system configuration.
        let resolver = TokioResolver::builder_tokio().and_then(|builder| builder.build());
        return lookup_srv(&resolver.map_err(|e| e.to_string())?, name).await;
    }
    let found = tokio::net::lookup_host((name, port)).await.map_err(|e| e.to_string())?;
    Ok(found
        .filter(|address| address.is_ipv4() == (kind == DnsKind::A))
        .map(|address| Labels::from_pairs([(ADDRESS_LABEL, address.to_string())]))
        .collect())
}

/// Returns the targets of a name's SRV records. Their host names are resolved later, when requests are sent.
async fn lookup_srv(resolver: &TokioResolver, name: &str) -> Result<Vec<Labels>, String> {
    let found = resolver.srv_lookup(name).await.map_err(|e| e.to_string())?;
    let service = |data: &RData| match data {
        // A target of `.` means that the service does not exist.
        RData::SRV(service) if !service.target.is_root() => {
            let (host, port) = (service.target.to_utf8(), service.port.to_string());
            Some(Labels::from_pairs([
                (ADDRESS_LABEL, format!("{}:{port}", host.trim_end_matches('.'))),
                ("__meta_dns_srv_record_target", host),
                ("__meta_dns_srv_record_port", port),
            ]))
        }
        _ => None,
    };
    Ok(found.answers().iter().filter_map(|record| service(&record.data)).collect())
}

#[cfg(test)]
mod tests {
    use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
    use hickory_resolver::net::runtime::TokioRuntimeProvider;
    use tokio::net::UdpSocket;

    use super::*;

    /// Encodes a name in DNS wire format.
    fn encode_name(name: &str) -> Vec<u8> {
        let labels = name.split('.').filter(|label| !label.is_empty());
        labels.flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat()).chain([0]).collect()
    }

    /// Responds to one DNS query with these SRV records.
    async fn respond(socket: &UdpSocket, records: &[(&str, u16)]) {
        let mut question = [0; 512];
        let (length, client) = socket.recv_from(&mut question).await.unwrap();
        let end = 12 + question[12..length].iter().position(|byte| *byte == 0).unwrap() + 5;
        let mut reply = question[..end].to_vec();
        // Header: response, recursion available, one question, one answer per service, no other records.
        reply[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, records.len() as u8, 0, 0, 0, 0]);
        for (target, port) in records {
            let data = [&[0, 0, 0, 0], &port.to_be_bytes()[..], &encode_name(target)].concat();
            // Pointer to the question's name, type SRV, class IN, TTL 60 s.
            reply.extend([0xC0, 12, 0, 33, 0, 1, 0, 0, 0, 60, 0, data.len() as u8]);
            reply.extend(data);
        }
        socket.send_to(&reply, client).await.unwrap();
    }

    #[tokio::test]
    async fn srv_lookup_returns_targets_with_their_ports() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap();
        let mut connection = ConnectionConfig::udp();
        connection.port = address.port();
        let servers = vec![NameServerConfig::new(address.ip(), true, vec![connection])];
        let config = ResolverConfig::from_parts(None, Vec::new(), servers);
        let resolver = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default()).build().unwrap();
        let found = lookup_srv(&resolver, "_web._tcp.alertmanager.test.");
        let records = [("am-0.alertmanager.test", 9093), ("am-1.alertmanager.test", 9094), (".", 0)];
        let (found, ()) = tokio::join!(found, respond(&server, &records));
        let found = found.unwrap();
        let values = |name| found.iter().map(|target| target.get(name)).collect::<Vec<_>>();
        assert_eq!(values("__meta_dns_srv_record_target"), ["am-0.alertmanager.test.", "am-1.alertmanager.test."]);
        assert_eq!(values("__meta_dns_srv_record_port"), ["9093", "9094"]);
        assert_eq!(values(ADDRESS_LABEL), ["am-0.alertmanager.test:9093", "am-1.alertmanager.test:9094"]);
    }
}
