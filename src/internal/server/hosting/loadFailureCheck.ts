/**
 * A host that cannot load or migrate a server's state stores a record of that load failure, from which the tools list
 * the server as stuck. This check deletes the records of the states that this host can load. Without it, a server that
 * receives no message would be listed long after the fix.
 *
 * Owner: the host's scope. The host requests a pass when it starts, and when another host joins or leaves, because one with
 * the faulty code can add records until it stops.
 */
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import { backgroundLoop, whenRequested } from "../../base/background/backgroundLoop.ts"
import { forkScopedClean } from "../../base/platform/asyncContext.ts"
import * as Queue from "../../queue/queue.ts"
import { addIdleCheck } from "../../store/tenant/idleChecks.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { CurrentAttempt } from "../../store/transaction/attempt/service.ts"
import { isStoreFailure } from "../../store/transaction/failures/failures.ts"
import { runTransaction, transact } from "../../store/transaction/retries/retryLoop.ts"
import type { Definition } from "../definition/model/model.ts"
import { readTuids } from "../features/indexes/scan.ts"
import { ServerKeys } from "../storage/layout/layout.ts"
import { decodeTuid } from "../storage/layout/tuid.ts"
import { loadFailureKey, LoadFailures } from "../storage/state/loadFailure.ts"
import { readCurrentState } from "../storage/state/state.ts"

/** Few servers are read at a time, so that a pass leaves the store to messages. */
const CONCURRENCY = 4

/** Number of transaction attempts for one server, after which its record stays. */
const MAX_ATTEMPTS = 4

const clearIfLoadable = Effect.fnUntraced(function*(definition: Definition, tuid: Tuple.Tuple) {
  const tx = yield* CurrentAttempt
  const keys = new ServerKeys(tx.prefix, tuid, definition)
  if (Result.isFailure(decodeTuid(definition, tuid))) return
  // A server with messages is left to its next batch, which also shows whether its migrated state can be written.
  if ((yield* Queue.length(tx, keys)) > 0) return
  if (yield* Effect.isSuccess(readCurrentState(definition, keys))) tx.clear(loadFailureKey(keys))
})

/** Returns whether the definition had any record. */
const checkAll = Effect.fnUntraced(function*(tenant: TenantRuntime, definition: Definition) {
  const failures = LoadFailures.in(tenant.prefix, [definition.name])
  const check = (tuid: Tuple.Tuple) =>
    Effect.catchIf(
      transact(tenant, clearIfLoadable(definition, tuid), { maxAttempts: MAX_ATTEMPTS }),
      (error) => !isStoreFailure(error),
      () => Effect.void
    )
  let after: Tuple.Tuple | undefined
  let hasRecords = false
  do {
    const page = yield* runTransaction(tenant, (tx) => readTuids(tx, failures, after))
    yield* Effect.forEach(page.tuids, check, { concurrency: CONCURRENCY, discard: true })
    hasRecords ||= page.tuids.length > 0
    after = page.next
  } while (after !== undefined)
  return hasRecords
})

export class LoadFailureCheck {
  readonly #request = Latch.makeUnsafe(true)
  /** Whether the latest pass has begun and not succeeded. */
  #isChecking = false
  /** Whether the latest pass found a record, or this host has written one since. */
  #hasRecords = false

  /** Whether a server that loads its state must look for a record to delete. A pass skips the servers with messages. */
  get mayExist(): boolean {
    return this.#hasRecords || this.#isChecking || this.#request.isOpen()
  }

  onRecorded(): void {
    this.#hasRecords = true
  }

  request(): void {
    this.#request.openUnsafe()
  }

  /** Makes a pass at once, and one after each request. */
  start(tenant: TenantRuntime, definition: Definition) {
    const name = `${definition.name}: checking the states that could not be loaded`
    const pass = Effect.gen({ self: this }, function*() {
      this.#isChecking = true
      this.#hasRecords = false
      if (yield* checkAll(tenant, definition)) this.#hasRecords = true
      this.#isChecking = false
    })
    return Effect.andThen(
      addIdleCheck(tenant, Effect.sync(() => this.#isChecking || this.#request.isOpen() ? [name] : [])),
      forkScopedClean(backgroundLoop({ component: "hosts", name }, whenRequested(this.#request, pass)))
    )
  }
}
