/**
 * With eight processes on one tenant, commits become visible in version order and no two processes take the same
 * message.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer } from "effect"
import { PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { execFile } from "node:child_process"
import * as path from "node:path"
import { promisify } from "node:util"
import { freshSchema, server } from "./support.ts"

const PROCESSES = 8
const MESSAGES_PER_PROCESS = 40
const TOTAL_MESSAGES = PROCESSES * MESSAGES_PER_PROCESS

describe("eight processes on PostgreSQL", () => {
  it.live("eight processes enqueue in the order that readers observe, and take each message once", () => {
    const schema = freshSchema()
    return Effect.gen(function*() {
      yield* Tenant.transact(
        Effect.forEach(
          Array.from({ length: TOTAL_MESSAGES }, (_, i) => i),
          (i) => Transaction.set(["waiting", i], Uint8Array.of(1))
        )
      )
      const keys = Tenant.transact(
        Effect.map(
          Transaction.getRange(["pushed"], { snapshot: true }),
          (rows) => rows.map(({ key }) => JSON.stringify(key))
        )
      )
      const end = { isDone: false }
      let readsWithNewKeys = 0
      const reader = yield* Effect.forkChild(Effect.gen(function*() {
        let seen: ReadonlyArray<string> = []
        while (!end.isDone) {
          const now = yield* keys
          assert.deepStrictEqual(now.slice(0, seen.length), seen)
          if (now.length > seen.length) readsWithNewKeys++
          seen = now
        }
      }))
      const child = path.join(import.meta.dirname, "versionsChild.ts")
      yield* Effect.promise(() =>
        Promise.all(
          Array.from(
            { length: PROCESSES },
            () => promisify(execFile)(process.execPath, [child, server.url, schema, String(MESSAGES_PER_PROCESS)])
          )
        )
      )
      end.isDone = true
      yield* Fiber.join(reader)
      assert.isAbove(readsWithNewKeys, 10)
      assert.strictEqual((yield* keys).length, TOTAL_MESSAGES)
      const taken = yield* Tenant.transact(Transaction.getRange(["taken"]))
      assert.deepStrictEqual(taken.map(({ value }) => value[0]), Array.from({ length: TOTAL_MESSAGES }, () => 1))
    }).pipe(
      Effect.provide(Layer.provide(Tenant.layer(["versions"]), PostgresBackend.layer({ url: server.url, schema })))
    )
  }, 120_000)
})
