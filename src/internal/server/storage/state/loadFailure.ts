/**
 * The record of a state that a host or consumer cannot load or migrate. Such a server handles no messages, and the
 * record tells an operator why. The records of a definition form one range, so tools find them without a scan over its
 * servers.
 *
 * 1. A record changes none of the server's own rows. It applies only while the stored state still has the version that
 *    failed to load.
 * 2. Each start reads the record together with the state and deletes it. So does a host's first load of the server,
 *    unless the host has found that the definition has no records. `terminate` and `kill` also delete it, and so does a
 *    host that can load the state (`hosting/loadFailureCheck.ts`).
 * 3. The writes of a record are rate-limited by its stored time, however many processes fail.
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { logDebug } from "../../../base/telemetry/logging.ts"
import { DefinitionSpace } from "../../../queue/spaces.ts"
import * as Key from "../../../store/table/key.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { transact } from "../../../store/transaction/retries/retryLoop.ts"
import type { ServerKeys } from "../layout/layout.ts"
import * as Header from "../rows/header.ts"

/** Minimum time between two writes of a record, for the same version of the state and for different ones. */
const REFRESH_MILLIS = 60_000
const REPLACE_MILLIS = 1_000

const MAX_ERROR_CHARS = 4_000

/** The next failure writes the record again, so its transaction does not wait for an unavailable store. */
const MAX_ATTEMPTS = 5

const LoadFailure = Schema.Struct({
  version: Schema.String,
  error: Schema.String,
  firstMillis: Value.Time,
  latestMillis: Value.Time
})

export type LoadFailure = typeof LoadFailure.Type

export const LoadFailures = Table.make(DefinitionSpace, "unloadable", {
  key: [Key.tuid],
  value: Value.schema(LoadFailure),
  about: "Load failures: the states that cannot be loaded or migrated."
})

export const loadFailureKey = ({ ref, tuid }: ServerKeys): Uint8Array => LoadFailures.of(ref.indexes).pack([tuid])

/** Records that a state cannot be loaded. Does nothing if the stored state no longer has the given version. */
export const recordLoadFailure = (
  { keys, tenant }: { readonly keys: ServerKeys; readonly tenant: TenantRuntime },
  { error, version }: { readonly error: Error; readonly version?: string | undefined }
): Effect.Effect<void> => {
  const failures = LoadFailures.of(keys.ref.indexes)
  const body = withAttempt((tx) =>
    Effect.map(allReads([tx.get(keys.header), failures.get(tx, [keys.tuid])]), ([headerBytes, known]) => {
      const header = Header.tryDecode(headerBytes)
      if (header === undefined || (version !== undefined && version !== header.version)) return
      const isSame = known?.version === header.version
      const ageMillis = Math.abs(tx.timeMillis - (known?.latestMillis ?? -Infinity))
      if (ageMillis < (isSame ? REFRESH_MILLIS : REPLACE_MILLIS)) return
      failures.set(tx, [keys.tuid], {
        version: header.version,
        error: sanitizeText(error.message, MAX_ERROR_CHARS),
        firstMillis: isSame ? known.firstMillis : tx.timeMillis,
        latestMillis: tx.timeMillis
      })
    })
  )
  // The write is idempotent and needs no commit marker.
  return Effect.catch(
    transact({ ...tenant, commitMarkers: undefined }, body, { maxAttempts: MAX_ATTEMPTS }),
    (failure) => logDebug("failed to record that a state cannot be loaded", failure)
  )
}

/** Runs `load`, and deletes the server's record if it succeeds. */
export const clearingLoadFailure = <A, E, R>(
  tx: Attempt,
  keys: ServerKeys,
  load: Effect.Effect<A, E, R>
): Effect.Effect<A, E, R> =>
  Effect.flatMapEager(
    tx.get(loadFailureKey(keys), "snapshot"),
    (record) => record === undefined ? load : Effect.tap(load, () => Effect.sync(() => tx.clear(loadFailureKey(keys))))
  )
