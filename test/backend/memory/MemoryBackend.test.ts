import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { Backend, MemoryBackend } from "effect-dgen"
import { bytes, point, withDriver } from "../../support/driver.ts"

it.effect("MemoryBackend stores a copy of a value that is a view into a larger buffer", () =>
  Effect.gen(function*() {
    const backend = yield* Backend.Backend
    const view = Uint8Array.from({ length: 100_000 }, (_, index) => index).subarray(10, 200)
    const request: Backend.CommitRequest = {
      mutations: [{ op: "set", key: bytes("k"), value: view }],
      readConflicts: [],
      writeConflicts: [point("k")],
      watches: []
    }
    yield* withDriver(backend, (driver) => driver.commit(request, () => {}))
    const stored = yield* withDriver(backend, (driver) => driver.get(bytes("k")))
    const written = view.slice()
    view.fill(0)
    assert.deepStrictEqual(stored, written)
    assert.deepStrictEqual(yield* withDriver(backend, (driver) => driver.get(bytes("k"))), written)
  }).pipe(Effect.provide(MemoryBackend.layer)))
