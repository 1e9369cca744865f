import { Effect } from "effect"
import { Tenant, Tuple } from "effect-dgen"
import { type ProcessRecord, Records, Roles } from "../../../src/internal/store/keys/processTables.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"

/** Stores the rows of a process named `other:PID`. Without a `version`, they are those that release 0.1 writes. */
export const registerProcess = (pid: number, ageMillis = 0, added: Pick<ProcessRecord, "version"> = {}) =>
  Tenant.transact(withAttempt((tx) =>
    Effect.sync(() => {
      const millis = tx.timeMillis - ageMillis
      const entry = { hostname: "other", pid, startedMillis: millis, renewedMillis: millis, ...added }
      Records.in(tx.prefix, [Uint8Array.of(pid)]).set(tx, [], entry)
      Roles.in(tx.prefix, []).set(tx, [Uint8Array.of(pid), Tuple.pack(["worker", "mail"])], null)
    })
  ))
