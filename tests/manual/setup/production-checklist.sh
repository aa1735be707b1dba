# Stands in for the reader's cluster: three nodes with the files of the guide cluster-on-s3, on a directory.
need openssl jq
cp "$MANUAL_SETUP"/../../../examples/cluster-on-s3/{metrolith.yaml,web.yml,tls.ext} .
key=(-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes)
openssl req -x509 "${key[@]}" -days 365 -subj /CN=CA -keyout ca.key -out ca.crt
openssl req "${key[@]}" -subj /CN=node -keyout tls.key |
  openssl x509 -req -days 365 -CA ca.crt -CAkey ca.key -CAcreateserial -extfile tls.ext -out tls.crt
cp ca.crt trusted.crt
openssl rand -hex 32 >archive.key
for name in admin prometheus grafana; do
  printf %s "$name-secret" >"$name.token"
  sed -i "s/HASH_OF_$name/$(sha256sum <"$name.token" | cut -c-64)/" web.yml
done
for n in 1 2 3; do
  NODE=n$n ZONE=zone-$n ADDRESS=127.0.0.$n CONFIG_DIR=$PWD \
    metrolith serve --config metrolith.yaml --data-dir "n$n" --bucket ./history >"n$n.log" 2>&1 &
done
for n in 1 2 3; do
  until curl -fs --cacert ca.crt "https://127.0.0.$n:9009/-/ready"; do sleep 1; done
done
