# The reader has S3, here on port 9000.
need jq
. "$MANUAL_SETUP/s3.sh" backups standby
