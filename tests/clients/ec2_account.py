"""Fills the moto at argv[1] with instances, a user and a role, and makes it verify signatures. Prints the user's keys."""

import json
import sys
import urllib.request

import boto3

url = sys.argv[1]
session = boto3.Session("setup", "setup", region_name="eu-west-1")
iam, ec2 = (session.client(service, endpoint_url=url) for service in ("iam", "ec2"))


def policy(**statement):
    return json.dumps({"Version": "2012-10-17", "Statement": [{"Effect": "Allow", **statement}]})


user = iam.create_user(UserName="reader")["User"]["Arn"]
iam.put_user_policy(UserName="reader", PolicyName="p", PolicyDocument=policy(Action=["ec2:Describe*", "sts:*"], Resource="*"))
role = iam.create_role(RoleName="lister", AssumeRolePolicyDocument=policy(Action="sts:AssumeRole", Principal={"AWS": user}))
iam.put_role_policy(RoleName="lister", PolicyName="p", PolicyDocument=policy(Action="ec2:Describe*", Resource="*"))
keys = iam.create_access_key(UserName="reader")["AccessKey"]

vpc = ec2.create_vpc(CidrBlock="127.0.0.0/16")["Vpc"]["VpcId"]
subnet = ec2.create_subnet(VpcId=vpc, CidrBlock="127.0.1.0/24", AvailabilityZone="eu-west-1b")["Subnet"]["SubnetId"]
ids = {}
for number, name in enumerate(["web & db", "stopped", "terminated"]):
    tags = [{"ResourceType": "instance", "Tags": [{"Key": "Name", "Value": name}]}]
    created = ec2.run_instances(ImageId="ami-1", InstanceType="t3.nano", MinCount=1, MaxCount=1, SubnetId=subnet,
                                PrivateIpAddress=f"127.0.1.{10 + number}", TagSpecifications=tags)
    ids[name] = created["Instances"][0]["InstanceId"]
ec2.stop_instances(InstanceIds=[ids["stopped"]])
ec2.terminate_instances(InstanceIds=[ids["terminated"]])

urllib.request.urlopen(urllib.request.Request(f"{url}/moto-api/reset-auth", b"0", {"Content-Type": "text/plain"}))
print(json.dumps({"access_key": keys["AccessKeyId"], "secret_key": keys["SecretAccessKey"], "role": role["Role"]["Arn"],
                  "instance": ids["web & db"], "vpc": vpc, "subnet": subnet}))
