//! Docker and EC2, against servers that follow their API references. `tests/e2e/discovery` has moto.

use super::*;

fn lines(state: &SourceState, prefix: &str) -> Vec<String> {
    let line = |mut target: metrolith_model::LabelsBuilder| {
        let labels = target.build();
        let pairs = labels.iter().map(|(name, value)| format!("{}={value}", name.trim_start_matches(prefix)));
        Vec::from_iter(pairs).join(" ")
    };
    state.groups.values().flat_map(TargetGroup::targets).map(line).collect()
}

fn containers() -> Value {
    let networks = json!({"Networks": {
        "z": {"NetworkID": "n2", "IPAddress": "", "GlobalIPv6Address": "fd00::2"},
        "front": {"NetworkID": "n1", "IPAddress": "127.0.0.2"},
    }});
    let ports = json!([
        {"PrivatePort": 81, "Type": "tcp"},
        {"PrivatePort": 53, "Type": "udp"},
        {"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp"},
    ]);
    json!([
        {"Id": "a", "Names": ["/web"], "Labels": {"com.x/y": "1"}, "Ports": ports, "NetworkSettings": networks},
        {"Id": "b", "Names": ["/sidecar"], "Labels": null, "Ports": null, "HostConfig": {"NetworkMode": "container:a"}},
        {"Id": "c", "Names": ["/node"], "HostConfig": {"NetworkMode": "host"}, "NetworkSettings": {"Networks": {"host": {}}}},
        {"Id": "d", "Names": [], "NetworkSettings": networks},
        {"Id": "e", "Names": ["/loop"], "HostConfig": {"NetworkMode": "container:e"}},
    ])
}

#[tokio::test]
async fn containers_are_listed_through_a_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("docker.sock");
    let router = axum::Router::new().fallback(async |request: Request| match request.uri().to_string().as_str() {
        "/containers/json?filters=%7B%22label%22%3A%7B%22a%3Db%22%3Atrue%7D%7D" => containers().to_string(),
        "/networks" => json!([{"Id": "n1", "Name": "front", "Scope": "local", "Labels": {"k": "v"}}]).to_string(),
        other => format!("no {other}"),
    });
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    spawn(async move { axum::serve(listener, router).await.unwrap() });
    let discover = async |settings: &str| {
        let common = format!("host: 'unix://{}', filters: [{{name: label, values: [a=b]}}]", socket.display());
        next(&mut Discovery::default().subscribe(&config(&format!("docker_sd_configs: [{{{common}, {settings}}}]"))))
            .await
    };
    let state = discover("port: 9").await;
    assert_eq!(values(&state, ADDRESS_LABEL), "127.0.0.2:80 127.0.0.2:81 127.0.0.2:9 localhost", "{state:?}");
    let expected = "__address__=127.0.0.2:80 container_id=a container_label_com_x_y=1 container_name=/web network_id=n1 \
        network_ingress=false network_internal=false network_ip=127.0.0.2 network_label_k=v network_name=front \
        network_scope=local port_private=80 port_public=8080 port_public_ip=0.0.0.0";
    assert_eq!(lines(&state, "__meta_docker_")[0], expected);
    let addresses = values(&*discover("match_first_network: false").await, ADDRESS_LABEL);
    assert!(addresses.starts_with("127.0.0.2:80 127.0.0.2:81 [fd00::2]:80 [fd00::2]:81 127"), "{addresses}");
}

fn page(instances: &str, token: &str) -> String {
    format!(
        "<?xml version=\"1.0\"?>\n<DescribeInstancesResponse xmlns=\"http://ec2.amazonaws.com/doc/2016-11-15/\">\
         <reservationSet><item><ownerId>007</ownerId><instancesSet>{instances}</instancesSet></item></reservationSet>\
         {token}</DescribeInstancesResponse>"
    )
}

const INSTANCE: &str = "<item><instanceId>i-1</instanceId><instanceState><code>80</code><name>stopped</name></instanceState>
    <privateIpAddress>127.0.0.2</privateIpAddress><dnsName/><placement><availabilityZone>r-1a</availabilityZone></placement>
    <tagSet><item><key>a:b</key><value>R&amp;D</value></item><item><key>empty</key><value/></item></tagSet></item>";
const IPV6_INSTANCE: &str = "<item><instanceId>i-2</instanceId><networkInterfaceSet>
    <item><subnetId>s1</subnetId><attachment><deviceIndex>1</deviceIndex></attachment><ipv6AddressesSet>
      <item><ipv6Address>fd00::1</ipv6Address></item>
      <item><ipv6Address>fd00::2</ipv6Address><isPrimaryIpv6>true</isPrimaryIpv6></item></ipv6AddressesSet></item>
    <item><subnetId>s1</subnetId><ipv6AddressesSet/></item></networkInterfaceSet></item>
    <item><instanceId>i-terminated</instanceId></item>";

#[tokio::test]
async fn instances_change_only_with_a_whole_listing() {
    let (sender, mut requests) = mpsc::unbounded_channel();
    let router = axum::Router::new().fallback(move |form: String| {
        let (respond, response) = oneshot::channel::<(axum::http::StatusCode, String)>();
        sender.send((form, respond)).ok();
        response.map(Result::unwrap_or_default)
    });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let settings =
        format!("endpoint: 'http://{}', region: r-1, access_key: a, secret_key: b", listener.local_addr().unwrap());
    spawn(async move { axum::serve(listener, router).await.unwrap() });
    let mut answer = async |end: &str, status: u16, body: String| {
        let (form, respond) = tokio::time::timeout(Duration::from_secs(60), requests.recv()).await.unwrap().unwrap();
        assert!(form.ends_with(end), "{form} does not end with {end}");
        respond.send((status.try_into().unwrap(), body)).unwrap();
    };
    let filters = "filters: [{name: 'tag:a', values: [x, 'y z']}], refresh_interval: 1s";
    let mut source = Discovery::default().subscribe(&config(&format!("ec2_sd_configs: [{{{settings}, {filters}}}]")));
    let first = "MaxResults=1000&Filter.1.Name=tag%3Aa&Filter.1.Value.1=x&Filter.1.Value.2=y+z";
    answer(first, 200, page(INSTANCE, "<nextToken>a+b</nextToken>")).await;
    answer("Zones&Version=2016-11-15", 403, "<Code>UnauthorizedOperation</Code>".into()).await;
    answer("y+z&NextToken=a%2Bb", 200, page(IPV6_INSTANCE, "")).await;
    let whole = next(&mut source).await;
    let expected = [
        "__address__=127.0.0.2:80 availability_zone=r-1a instance_id=i-1 instance_state=stopped owner_id=007 \
         private_ip=127.0.0.2 region=r-1 tag_a_b=R&D",
        "__address__=[fd00::2]:80 default_ipv6_address=fd00::2 instance_id=i-2 ipv6_addresses=,fd00::1,fd00::2, \
         owner_id=007 primary_ipv6_addresses=,,fd00::2, region=r-1 subnet_id=,s1,",
    ];
    assert_eq!(lines(&whole, "__meta_ec2_"), expected, "{whole:?}");

    answer(first, 200, page("", "<nextToken>t</nextToken>")).await;
    answer("NextToken=t", 200, "<html><body>Sign in</body></html>".into()).await;
    let failed = next(&mut source).await;
    assert!(failed.groups == whole.groups && failed.error.as_ref().unwrap().starts_with("DescribeInstances: "));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::with_cases(256) })]

    #[test]
    fn a_damaged_answer_gives_an_error_or_valid_labels(at: usize, byte: u8) {
        let damaged = |text: String| {
            let mut bytes = text.into_bytes();
            let at = at % bytes.len();
            bytes[at] = byte;
            bytes
        };
        let docker = docker::groups(&Default::default(), &damaged(containers().to_string()), b"[]");
        let ec2 = ec2::read_page(&damaged(page(&[INSTANCE, IPV6_INSTANCE].concat(), "")), "r", 1, &Default::default());
        for groups in [docker, ec2.map(|(groups, _)| groups)].into_iter().flatten() {
            for mut target in groups.values().flat_map(TargetGroup::targets) {
                prop_assert!(Labels::from_canonical(target.build().canonical()).is_some());
            }
        }
    }
}
