/** The format marker of a FoundationDB directory, on the fake cluster. */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Layer } from "effect"
import { Backend, Tenant, Transaction, Tuple } from "effect-dgen"
import { FORMAT_VERSION } from "../../../src/internal/backend/shared/format.ts"
import { copy } from "../../../src/internal/tools/cli/maintenance/copy.ts"
import { overwrite, rowsUnder } from "../../server/support.ts"
import { outcome } from "../../support/driver.ts"
import { fakeLayer, makeFake } from "./fake.ts"

const cluster = () => fakeLayer(makeFake())

const write = Effect.provide(Tenant.transact(Transaction.set(["a"], Uint8Array.of(1))), Tenant.layer(["app"]))
const read = Effect.provide(Tenant.transact(Transaction.get(["a"])), Tenant.layer(["app"]))

describe("the format marker on FoundationDB", () => {
  const markers: Record<string, readonly [marker: Uint8Array | undefined, expectedText: string]> = {
    "a lower format version": [Tuple.pack([FORMAT_VERSION - 1]), `format version ${FORMAT_VERSION - 1}`],
    "a higher format version": [Tuple.pack([FORMAT_VERSION + 1]), `format version ${FORMAT_VERSION + 1}`],
    "a damaged marker": [Uint8Array.of(0xff), "data of an unknown format"],
    "keys and no marker": [undefined, "data of an unknown format"]
  }
  for (const [description, [value, expectedText]] of Object.entries(markers)) {
    it.live(`a FoundationDB tenant with ${description} is rejected and not modified`, () =>
      Effect.gen(function*() {
        yield* write
        const key = yield* (yield* Backend.Backend).directory.open(["app"])
        yield* overwrite([value === undefined ? { op: "clear", key } : { op: "set", key, value }])
        const before = yield* rowsUnder(key)
        const error = yield* Effect.flip(read)
        assert.deepStrictEqual([error.reason._tag, error.isRetryable], ["FormatMismatch", false])
        assert.include(error.message, `The tenant ["app"] has ${expectedText}`)
        assert.deepStrictEqual(yield* rowsUnder(key), before)
        // No library can open a tenant without a readable version, so any library may remove it.
        const expected = expectedText.includes("unknown") ? "success" : "FormatMismatch"
        assert.strictEqual(yield* outcome(Tenant.remove(["app"])), expected)
        assert.strictEqual(yield* outcome(read), expected)
      }).pipe(Effect.provide(cluster())))
  }

  for (const [operation, run] of Object.entries({ "the removal": Tenant.remove(["app"]), "the opening": read })) {
    it.live(`${operation} of an empty tenant does not overwrite a marker that a newer library writes meanwhile`, () => {
      const fake = makeFake()
      return Effect.gen(function*() {
        const backend = yield* Backend.Backend
        const [key, value] = [yield* backend.directory.open(["app"]), Tuple.pack([FORMAT_VERSION + 1])]
        yield* overwrite([{ op: "clear", key }])
        fake.onCommit = (commit) => {
          fake.onCommit = (next) => next()
          const newer = fake.fdb.open(undefined, { max_watches: 1, transaction_timeout: 0, transaction_retry_limit: 0 })
            .rawCreateTransaction()
          newer.set(key, value)
          return newer.rawCommit().then(commit)
        }
        assert.strictEqual(yield* outcome<unknown, Backend.Backend>(run), "FormatMismatch")
      }).pipe(Effect.provide(fakeLayer(fake)))
    })
  }

  it.live("processes that open a new FoundationDB tenant concurrently all accept it", () =>
    Effect.gen(function*() {
      yield* Effect.replicateEffect(write, 5, { concurrency: "unbounded" })
      assert.deepStrictEqual(yield* read, Uint8Array.of(1))
    }).pipe(Effect.provide(cluster())))

  it.live("copy does not count a FoundationDB format marker as content of its source or target", () =>
    Effect.gen(function*() {
      const source = Context.get(yield* Layer.build(cluster()), Backend.Backend)
      yield* Effect.provideService(write, Backend.Backend, source)
      // A target's versions must be ahead of its source's.
      yield* Effect.replicateEffect(write, 10)
      const backend = yield* Backend.Backend
      const { rows } = yield* copy(
        { backend: source, path: ["app"], name: "source" },
        { backend, path: ["target"], name: "target" },
        { restart: false, progress: () => Effect.void }
      )
      assert.strictEqual(rows, 1)
      yield* Layer.build(Tenant.layer(["target"]))
    }).pipe(Effect.scoped, Effect.provide(cluster())))
})
