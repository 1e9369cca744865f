/** Tests which errors `DgenServer.isRetryable` accepts, and that their HTTP statuses say the same. */
import { assert, it } from "@effect/vitest"
import { Cause, Effect, Logger, Schema } from "effect"
import { BackendError, DgenProxy, DgenServer, StateCodec } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { sanitizeCause } from "../../../src/internal/adapters/proxy/server/sanitizeErrors.ts"
import { hostileValues } from "../../support/hostileValues.ts"

const fields = { server: "Cart", tuid: "[1]", tag: "Add" }

const storeErrors = (...reasons: Array<BackendError.Reason["_tag"]>) =>
  reasons.map((tag) => new BackendError.BackendError({ reason: new BackendError[tag]({ message: tag }) }))

const stateError = (reason: StateCodec.StateError["reason"]) =>
  new StateCodec.StateError({ operation: "decode", reason, field: "", problem: reason })

const undecodableEvent = (reason: DgenServer.UndecodableEvent["reason"]) =>
  new DgenServer.UndecodableEvent({ ...fields, reason, problem: reason, cursor: "" })

const ROLLOUT_ERRORS = [
  stateError("NewerVersion"),
  undecodableEvent("NewerVersion"),
  new DgenServer.IndexNotReady({ server: "Cart", index: "owner", version: 1, reason: "backfill" })
]

const PASSING = [
  new DgenServer.CallTimeout({ ...fields, timeoutMillis: 1 }),
  new DgenServer.Overloaded({ ...fields, waitedMillis: 1 }),
  new DgenServer.QueueFull({ ...fields, length: 1, limit: 1 }),
  new DgenServer.Locked(fields),
  new DgenServer.LockFenced({ ...fields, requeued: false }),
  new DgenServer.ServerStopped({ ...fields, reason: "a deploy" }),
  new DgenServer.MessageExpired(fields),
  new DgenServer.TooManyIdempotencyKeys({ ...fields, limit: 1 }),
  new DgenProxy.StoreUnavailable({ ...fields, id: "1" }),
  new DgenProxy.BodyTimeout({ ...fields, timeoutMillis: 1 }),
  new DgenProxy.TooManySubscriptions({ ...fields, limit: 1 }),
  ...storeErrors("Conflict", "TransactionTooOld", "CommitUnknown", "Unavailable", "TooManyRequests"),
  ...storeErrors("DiskFull", "ReadOnly")
]

const FINAL = [
  new DgenServer.InvalidPayload({ ...fields, field: "", problem: "no number" }),
  new DgenServer.InvalidOption({ option: "idempotencyKey", problem: "is empty" }),
  new DgenServer.InvalidTuid({ server: "Cart", problem: "is empty" }),
  new DgenServer.PayloadTooLarge({ ...fields, limitBytes: 1 }),
  new DgenServer.HandlerCrashed({ ...fields, cause: "a bug" }),
  new DgenServer.DeadLettered({ ...fields, attempts: 5, cause: "a bug" }),
  new DgenServer.ServerKilled(fields),
  new DgenServer.MessageRemoved(fields),
  new DgenServer.IdempotencyKeyReused({ ...fields, idempotencyKey: "a" }),
  new DgenServer.WouldDeadlock(fields),
  new DgenServer.UniqueViolation({ ...fields, index: "owner" }),
  new DgenProxy.InternalError({ ...fields, id: "1" }),
  stateError("SchemaMismatch"),
  undecodableEvent("Invalid"),
  ...storeErrors("EntryTooLarge", "TransactionTooLarge", "AccessedUnreadable", "InvalidArgument", "ForeignDatabase"),
  ...storeErrors("FormatMismatch", "Corrupt", "ClientMissing", "Closed")
]

/** The statuses after which the guide tells clients to retry. */
const invitesRetry = (status: number) => status === 408 || status === 429 || status > 500

const sanitize = (cause: Cause.Cause<unknown>) =>
  Effect.provide(sanitizeCause({ ...fields, address: 1, key: "a" }, cause), Logger.layer([]))

for (const [errors, expected] of [[[...PASSING, ...ROLLOUT_ERRORS], true], [FINAL, false]] as const) {
  it.effect(`isRetryable, the status and a proxy's error say ${expected} for ${errors.length} errors`, () =>
    Effect.gen(function*() {
      for (const error of errors) {
        const both = [error, yield* sanitize(Cause.fail(error))]
        const answers = both.flatMap((one) => [invitesRetry(DgenPromise.httpStatus(one)), DgenServer.isRetryable(one)])
        assert.deepStrictEqual(answers, Array(4).fill(expected), error.message)
      }
    }))
}

it.effect("a proxy answers a defect of a rolling deploy with StoreUnavailable", () =>
  Effect.gen(function*() {
    for (const error of ROLLOUT_ERRORS) assert.instanceOf(yield* sanitize(Cause.die(error)), DgenProxy.StoreUnavailable)
  }))

it("an application's error is not retryable, even if it has the tag of a passing error or wraps one", () => {
  class Locked extends Schema.TaggedError<Locked>()("Locked", {}) {}
  const lookalikes = [new Locked(), { _tag: "CallTimeout" }, { _tag: "IndexNotReady" }, { isRetryable: true }]
  const others = [new Error("wrapped", { cause: PASSING[0] }), ...Object.values(hostileValues).map((make) => make())]
  assert.isFalse([...lookalikes, ...others].some(DgenServer.isRetryable))
})
