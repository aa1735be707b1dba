//! Where AWS credentials and the region come from. `tests/e2e/discovery` has a server that verifies the signatures.

use super::server::Server;
use super::{Request, client, file};
use crate::http_client::aws::Aws;
use metrolith_config::aws::AwsLogin;
use metrolith_config::http::Secret;

/// Returns the key and the scope of a request, without the date.
async fn signer(aws: &Aws, server: &Server) -> Result<String, String> {
    aws.send(&client(""), "ec2", Request::post(&server.url, "text/plain", "")?).await?.into_success()?;
    let header = server.last().header("authorization");
    let parts = Vec::from_iter(header.split(['=', '/']));
    Ok([parts[1], parts[3], parts[4]].join(" "))
}

#[tokio::test]
async fn a_profile_is_read_for_each_request() {
    let config =
        file("[default]\nregion = no\n[profile ops] ; note\r\nregion = eu-west-1\r\n[profile role]\nrole_arn = r");
    let keys = |id: &str| {
        format!("\u{feff}[ops]\naws_access_key_id={id}\nAWS_SECRET_ACCESS_KEY = s\n[b]\naws_access_key_id=b")
    };
    let (credentials, server) = (file(&keys("first")), Server::plain().await);
    let files = [("AWS_CONFIG_FILE", config.path()), ("AWS_SHARED_CREDENTIALS_FILE", credentials.path())];
    let variable = |name: &str| files.iter().find(|(key, _)| *key == name).map(|(_, path)| path.display().to_string());
    let aws = Aws::new(AwsLogin { profile: "ops".into(), ..AwsLogin::default() }, &variable).await.unwrap();
    assert_eq!(signer(&aws, &server).await.unwrap(), "first eu-west-1 ec2");
    std::fs::write(&credentials, keys("second")).unwrap();
    assert_eq!(signer(&aws, &server).await.unwrap(), "second eu-west-1 ec2");
    for (profile, expected) in [("none", "has no readable aws_access_key_id"), ("role", "set role_arn here")] {
        let login = AwsLogin { profile: profile.into(), region: "r".into(), ..AwsLogin::default() };
        let error = signer(&Aws::new(login, &variable).await.unwrap(), &server).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_role_is_assumed_once_in_the_region_of_the_instance() {
    let server = Server::answering(|request| {
        let keys =
            "<AccessKeyId>role</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>hunter2</SessionToken>";
        match (request.head.uri.path(), request.header("x-aws-ec2-metadata-token").as_str()) {
            ("/latest/api/token", _) => (200, "token".into()),
            ("/latest/meta-data/placement/region", "token") => (200, "cn-north-1".into()),
            ("/sts", _) => {
                (200, format!("<R><AssumeRoleResult><Credentials>{keys}</Credentials></AssumeRoleResult></R>"))
            }
            ("/echo", _) => (403, request.header("x-amz-security-token")),
            _ => (200, String::new()),
        }
    })
    .await;
    let origin = format!("http://{}", server.address);
    let variable = |name: &str| match name {
        "AWS_EC2_METADATA_SERVICE_ENDPOINT" => Some(origin.clone()),
        "AWS_ENDPOINT_URL_STS" => Some(format!("{origin}/sts")),
        _ => None,
    };
    let (access_key, secret_key) = ("own".into(), Secret("s".into()));
    let login = AwsLogin { access_key, secret_key, role_arn: "arn:r".into(), ..AwsLogin::default() };
    let aws = Aws::new(login, &variable).await.unwrap();
    assert_eq!(aws.endpoint("ec2").unwrap().as_str(), "https://ec2.cn-north-1.amazonaws.com.cn/");
    assert_eq!(signer(&aws, &server).await.unwrap(), "role cn-north-1 ec2");
    let refused =
        aws.send(&client(""), "ec2", Request::get(&format!("{origin}/echo")).unwrap()).await.unwrap().into_success();
    assert_eq!(refused.unwrap_err(), "answered 403 Forbidden: <secret>");
    assert_eq!(server.received.lock().iter().filter(|request| request.body.contains("RoleArn=arn%3Ar")).count(), 1);
}
