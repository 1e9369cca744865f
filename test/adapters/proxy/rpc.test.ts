/** Tests the RPC proxy with Effect's RPC client, over HTTP and over a WebSocket. */
import { NodeSocket } from "@effect/platform-node"
import { assert, describe, layer } from "@effect/vitest"
import { DateTime, Effect, Exit, Fiber, Layer } from "effect"
import { FetchHttpClient } from "effect/http"
import { RpcClient, type RpcClientError, RpcSerialization } from "effect/rpc"
import { AccountRpcs, countWaiting, HandlerCounts, layerTestServer, LogLines, untilWaiting, Url } from "./support.ts"

const overHttp = Layer.unwrap(
  Effect.map(Url, (url) =>
    RpcClient.layerProtocolHttp({ url: `${url}/rpc` }).pipe(
      Layer.provide([FetchHttpClient.layer, RpcSerialization.layerNdjson])
    ))
)

const overWebSocket = Layer.unwrap(Effect.map(Url, (url) =>
  RpcClient.layerProtocolSocket().pipe(
    Layer.provide(NodeSocket.layerWebSocket(`${url.replace("http", "ws")}/ws`)),
    Layer.provide(RpcSerialization.layerNdjson)
  )))

const as = (user: string, key?: string) =>
  RpcClient.withHeaders({
    authorization: `Bearer token-of-${user}`,
    ...(key === undefined ? {} : { "idempotency-key": key })
  })

for (const [name, protocol] of [["HTTP", overHttp], ["a WebSocket", overWebSocket]] as const) {
  layer(layerTestServer(), { excludeTestServices: true })(`the RPC proxy over ${name}`, (it) => {
    const withClient = <A, E, R>(
      use: (client: RpcClient.FromGroup<typeof AccountRpcs, RpcClientError.RpcClientError>) => Effect.Effect<A, E, R>
    ) => Effect.scoped(Effect.provide(Effect.flatMap(RpcClient.make(AccountRpcs), use), protocol))

    describe("RPC clients", () => {
      it.effect("an RPC client sends payloads and receives replies and declared errors", () =>
        withClient((account) =>
          Effect.gen(function*() {
            yield* account["Account.Put"]({ tuid: "a", payload: { note: "ink" } })
            assert.deepStrictEqual(yield* account["Account.Notes"]({ tuid: "a" }), ["ink"])
            const at = DateTime.makeUnsafe("2026-02-03T00:00:00Z")
            const withdrawn = yield* account["Account.Withdraw"]({ tuid: "a", payload: { amount: 30, at } })
            assert.deepStrictEqual(withdrawn, { balance: 70, by: "account" })
            const error = yield* Effect.flip(account["Account.Withdraw"]({ tuid: "a", payload: { amount: 300 } }))
            assert.deepInclude(error, { _tag: "Overdrawn", balance: 70 })
          }).pipe(as("ada"))
        ))
      it.effect("an unauthenticated RPC client gets the middleware's error", () =>
        withClient((account) =>
          Effect.gen(function*() {
            assert.strictEqual((yield* Effect.flip(account["Account.Notes"]({ tuid: "a" })))._tag, "Denied")
          })
        ))
      it.effect("an RPC idempotency key deduplicates calls and is scoped to its user", () =>
        withClient((account) =>
          Effect.gen(function*() {
            const counts = yield* HandlerCounts
            const before = counts.withdrawals
            const withdraw = account["Account.Withdraw"]({ tuid: "keys", payload: { amount: 10 } })
            assert.strictEqual((yield* withdraw.pipe(as("ada", "1"))).balance, 90)
            assert.strictEqual((yield* withdraw.pipe(as("ada", "1"))).balance, 90)
            assert.strictEqual((yield* withdraw.pipe(as("bob", "1"))).balance, 80)
            assert.strictEqual(counts.withdrawals, before + 2)
            const reused = yield* Effect.flip(
              account["Account.Withdraw"]({ tuid: "keys", payload: { amount: 11 } }).pipe(as("ada", "1"))
            )
            assert.deepInclude(reused, { _tag: "IdempotencyKeyReused", idempotencyKey: "1", tuid: "keys" })
            const bad = yield* Effect.flip(withdraw.pipe(as("ada", "k".repeat(300))))
            assert.deepInclude(bad, { _tag: "InvalidOption", option: "idempotencyKey" })
          })
        ))
      it.effect("an RPC client receives only an error id for an internal failure", () =>
        withClient((account) =>
          Effect.gen(function*() {
            const error = yield* Effect.flip(account["Account.Crash"]({ tuid: "b" }))
            assert.strictEqual(error._tag, "DeadLettered")
            assert.notInclude(JSON.stringify(error), "secret")
            const id = /^see the log for (\w+)$/.exec((error as { readonly cause: string }).cause)![1]!
            assert.include((yield* LogLines).find((line) => line.includes(id)), "an internal secret")
            const badReply = yield* Effect.flip(account["Account.BadReply"]({ tuid: "b" }))
            assert.strictEqual(badReply._tag, "HandlerCrashed")
            // The failure of one request does not affect the others.
            assert.deepStrictEqual(yield* account["Account.Notes"]({ tuid: "b" }), [])
          }).pipe(as("ada"))
        ))
      it.effect("an RPC client that disconnects leaves no waiting call behind", () =>
        Effect.gen(function*() {
          const tuid = ["account", "left"]
          const client = yield* Effect.forkChild(
            withClient((account) =>
              Effect.all(Array.from({ length: 20 }, () => account["Account.Wait"]({ tuid: "left" })), {
                concurrency: "unbounded"
              })
                .pipe(as("ada"))
            )
          )
          yield* untilWaiting(tuid, 20)
          yield* Fiber.interrupt(client)
          yield* untilWaiting(tuid, 0)
          assert.deepStrictEqual(yield* countWaiting(tuid), { calls: 0, rows: 0 })
        }))
      it.effect("interrupting one RPC call leaves no waiting call behind and keeps the client usable", () =>
        withClient((account) =>
          Effect.gen(function*() {
            const tuid = ["account", "interrupted"]
            const call = yield* Effect.forkChild(account["Account.Wait"]({ tuid: "interrupted" }))
            yield* untilWaiting(tuid, 1)
            yield* Fiber.interrupt(call)
            yield* untilWaiting(tuid, 0)
            assert.deepStrictEqual(yield* account["Account.Notes"]({ tuid: "interrupted" }), [])
          }).pipe(as("ada"))
        ))
      it.effect("an RPC client cannot send an unexposed message or an invalid payload", () =>
        withClient((account) =>
          Effect.gen(function*() {
            const untyped = account as unknown as Record<string, unknown>
            assert.isUndefined(untyped["Account.Secret"])
            assert.isUndefined(untyped["Account.Tick"])
            const wrong = yield* Effect.exit(
              account["Account.Withdraw"]({ tuid: "c", payload: { amount: "much" as unknown as number } })
            )
            assert.isTrue(Exit.isFailure(wrong))
          }).pipe(as("ada"))
        ))
    })
  })
}
