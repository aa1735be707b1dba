# The two releases. Without METROLITH_OLD_BIN they are the same, and the page tests only a rolling restart.
need jq
ln -s "${METROLITH_OLD_BIN:-$METROLITH_BIN}" metrolith-old
ln -s "$METROLITH_BIN" metrolith-new
