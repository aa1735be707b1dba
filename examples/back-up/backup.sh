#!/bin/sh
set -eu
cd "$(dirname "$0")"
. ./backup.env

metrolith backup --to "$BACKUP" --keep 14 --yes "$@"

echo "backup_last_success_timestamp_seconds $(date +%s)" |
  curl -fsS --data-binary @- "$METROLITH_URL/metrics/job/metrolith-backup" \
    ${SSL_CERT_FILE:+--cacert "$SSL_CERT_FILE"} \
    -H "Authorization: ${METROLITH_AUTHORIZATION:-}" -H "X-Scope-OrgID: $RULES_TENANT"
