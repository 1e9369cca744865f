/** Tests which errors `DgenServer.isRetryable` accepts, and that their HTTP statuses say the same. */
import { assert, it } from "@effect/vitest"
import { Cause, Effect, Layer, Logger, Schema } from "effect"
import { BackendError, DgenProxy, DgenServer, StateCodec } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { FetchHttpClient } from "effect/http"
import { HttpApi, HttpApiClient } from "effect/http-api"
import { RpcClient, RpcSerialization } from "effect/rpc"
import { sanitizeCause } from "../../../src/internal/adapters/proxy/server/sanitizeErrors.ts"
import { hostileValues } from "../../support/hostileValues.ts"

const fields = { server: "Cart", tuid: "[1]", tag: "Add" }

const reasonClasses = { ...BackendError }

const storeErrors = (...reasons: Array<BackendError.Reason["_tag"]>) =>
  reasons.map((tag) => new BackendError.BackendError({ reason: new reasonClasses[tag]({ message: tag }) }))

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
  new DgenProxy.StoreUnavailable({ ...fields, id: "1" }),
  new DgenProxy.BodyTimeout({ ...fields, timeoutMillis: 1 }),
  new DgenProxy.TooManySubscriptions({ ...fields, limit: 1 }),
  new DgenPromise.Interrupted({ disposed: true }),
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
  new DgenPromise.Interrupted({ disposed: false }),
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

class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call() }
}) {}

const exposed = {
  messages: ["Add"],
  tuid: { schema: Schema.String, toTuid: (name: string) => [name] },
  authorization: "public"
} as const

const Api = HttpApi.make("shop").add(DgenProxy.toHttpApiGroup("carts", Cart, exposed))
const url = "http://shop.invalid"

const overHttp = Effect.flatMap(
  HttpApiClient.make(Api, { baseUrl: url }),
  ({ carts }) => carts.Add({ params: { tuid: "a" } })
)

const overRpc = RpcClient.make(DgenProxy.toRpcGroup(Cart, exposed)).pipe(
  Effect.flatMap((client) => client["Cart.Add"]({ tuid: "a" })),
  Effect.scoped,
  Effect.provide(Layer.provide(RpcClient.layerProtocolHttp({ url }), RpcSerialization.layerJson))
)

const isRetryableWith = (request: Effect.Effect<unknown, unknown, any>, fetch: () => Promise<Response>) =>
  Effect.flip(request).pipe(
    Effect.map(DgenServer.isRetryable),
    Effect.provide(FetchHttpClient.layer),
    Effect.provideService(FetchHttpClient.Fetch, fetch)
  ) as Effect.Effect<boolean>

for (const [name, request] of [["HTTP", overHttp], ["RPC", overRpc]] as const) {
  it.effect(`a lost connection of a proxy's ${name} client is retryable`, () =>
    Effect.gen(function*() {
      assert.isTrue(yield* isRetryableWith(request, () => Promise.reject(new TypeError("fetch failed"))))
    }))
}

it.effect("the page of a gateway is retryable for a proxy's HTTP client if its status says so", () =>
  Effect.gen(function*() {
    for (const status of [401, 404, 408, 429, 500, 502, 503, 504]) {
      const page = async () => new Response("<html>", { status, headers: { "content-type": "text/html" } })
      assert.strictEqual(yield* isRetryableWith(overHttp, page), invitesRetry(status), `status ${status}`)
    }
  }))
