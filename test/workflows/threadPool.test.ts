/** Tests which digests go to Node's thread pool, which files, name lookups and password hashes can keep busy. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { WebCrypto } from "effect/crypto/WebCrypto"
import { hash } from "node:crypto"
import { vi } from "vitest"
import { define } from "./support.ts"

const Flow = define("Flow")

const App = Flow.toLayer(() => Effect.succeed("done")).pipe(
  Layer.provideMerge(DgenWorkflow.layer()),
  Layer.provide(Tenant.layer(["pool"])),
  Layer.provide(MemoryBackend.layer)
)

const spyOnPool = Effect.acquireRelease(
  Effect.sync(() => vi.spyOn(SubtleCrypto.prototype, "digest")),
  (spy) => Effect.sync(() => spy.mockRestore())
)

it.live("an execution starts without the thread pool, and has the id that Effect computes without the engine", () =>
  Effect.gen(function*() {
    const pool = yield* spyOnPool
    const id = yield* Effect.provide(Flow.execute({ n: 1 }, { discard: true }), App)
    assert.isEmpty(pool.mock.calls)
    assert.strictEqual(id, yield* Flow.executionId({ n: 1 }))
    assert.lengthOf(pool.mock.calls, 1)
  }))

it.live("the application's digest of a long input does not block the event loop", () =>
  Effect.gen(function*() {
    const pool = yield* spyOnPool
    const input = new Uint8Array(100_000)
    const { subtle } = yield* Effect.provide(WebCrypto, App)
    const digest = yield* Effect.promise(() => subtle.digest("SHA-256", input))
    assert.strictEqual(Buffer.from(digest).toString("hex"), hash("sha256", input))
    assert.lengthOf(pool.mock.calls, 1)
  }))

it.live("the engine keeps the application's own Web Crypto", () =>
  Effect.gen(function*() {
    const own = Object.create(crypto, { subtle: { value: crypto.subtle } })
    assert.strictEqual(yield* Effect.provideService(Effect.provide(WebCrypto, App), WebCrypto, own), own)
  }))
