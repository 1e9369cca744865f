import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { Backend, MemoryBackend } from "effect-dgen"
import { bytes, point, withDriver } from "../support/driver.ts"

it.effect("MemoryBackend keeps of a value that is a piece of something longer that piece alone", () =>
  Effect.gen(function*() {
    const backend = yield* Backend.Backend
    const piece = Uint8Array.from({ length: 100_000 }, (_, at) => at).subarray(10, 200)
    const request: Backend.CommitRequest = {
      mutations: [{ op: "set", key: bytes("k"), value: piece }],
      readConflicts: [],
      writeConflicts: [point("k")],
      watches: []
    }
    yield* withDriver(backend, (driver) => driver.commit(request, () => {}))
    const kept = yield* withDriver(backend, (driver) => driver.get(bytes("k")))
    const written = piece.slice()
    piece.fill(0)
    assert.deepStrictEqual(kept, written)
    assert.deepStrictEqual(yield* withDriver(backend, (driver) => driver.get(bytes("k"))), written)
  }).pipe(Effect.provide(MemoryBackend.layer)))
