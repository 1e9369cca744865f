/**
 * Deletes the records of load failures whose states this host can load. Without it, a server that receives no message would
 * be listed as stuck long after the fix.
 *
 * Owner: the host's scope. The host requests a pass when it starts, and when another host joins or leaves, because one with
 * the faulty code can add records until it stops.
 */
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import { backgroundLoop, whenRequested } from "../../base/runtime/backgroundLoop.ts"
import * as Queue from "../../queue/queue.ts"
import { addIdleCheck } from "../../store/tenant/idleChecks.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { isStoreFailure } from "../../store/transaction/failures.ts"
import { runTransaction, transact } from "../../store/transaction/retryLoop.ts"
import { CurrentAttempt } from "../../store/transaction/service.ts"
import type { Definition } from "../definition/model.ts"
import { readTuids } from "../indexes/scan.ts"
import { ServerKeys } from "../storage/layout.ts"
import { loadFailureKey, LoadFailures } from "../storage/loadFailure.ts"
import { readCurrentState } from "../storage/state.ts"
import { decodeTuid } from "../storage/tuid.ts"

/** Few servers are read at a time, so that a pass leaves the store to messages. */
const CONCURRENCY = 4

/** Number of transaction attempts for one server, after which its record stays. */
const MAX_ATTEMPTS = 4

const clearIfLoadable = Effect.fnUntraced(function*(definition: Definition, tuid: Tuple.Tuple) {
  const tx = yield* CurrentAttempt
  const keys = new ServerKeys(tx.prefix, tuid, definition)
  // A server with messages gets a turn, which also shows whether its migrated state can be written.
  if (Result.isFailure(decodeTuid(definition, tuid)) || (yield* Queue.length(tx, keys)) > 0) return
  if (yield* Effect.isSuccess(readCurrentState(definition, keys))) tx.clear(loadFailureKey(keys))
})

const checkAll = Effect.fnUntraced(function*(tenant: TenantRuntime, definition: Definition) {
  const failures = LoadFailures.in(tenant.prefix, [definition.name])
  const check = (tuid: Tuple.Tuple) =>
    Effect.catchIf(
      transact(tenant, clearIfLoadable(definition, tuid), { maxAttempts: MAX_ATTEMPTS }),
      (error) => !isStoreFailure(error),
      () => Effect.void
    )
  let after: Tuple.Tuple | undefined
  do {
    const page = yield* runTransaction(tenant, (tx) => readTuids(tx, failures, after))
    yield* Effect.forEach(page.tuids, check, { concurrency: CONCURRENCY, discard: true })
    after = page.next
  } while (after !== undefined)
})

/** Makes a pass whenever the returned latch is opened, and one at once. */
export const startLoadFailureCheck = Effect.fnUntraced(function*(tenant: TenantRuntime, definition: Definition) {
  const name = `${definition.name}: checking the states that could not be loaded`
  const request = Latch.makeUnsafe(true)
  const idle = Latch.makeUnsafe(false)
  const pass = Effect.all([idle.close, checkAll(tenant, definition), idle.open])
  yield* addIdleCheck(tenant, Effect.sync(() => idle.isOpen() ? [] : [name]))
  yield* Effect.forkScoped(backgroundLoop({ component: "hosts", name }, whenRequested(request, pass)))
  return request
})
