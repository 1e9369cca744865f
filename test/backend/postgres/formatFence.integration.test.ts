// @module-tag own-postgres because a test slows down the flushes of the WAL, which all databases share.
/** The format fence (rule U1) against transactions in flight. `backend/formatFence.store.test.ts` tests the rest. */
import { assert, describe, it } from "@effect/vitest"
import { Context, Deferred, Effect, Fiber, Layer } from "effect"
import { Backend, PostgresBackend } from "effect-dgen"
import { FORMAT_VERSION } from "../../../src/internal/backend/shared/format.ts"
import { client, ISOLATION_LEVELS, live, set } from "../../store/userTransaction/userClient.ts"
import { bytes, commit as commitWith, get, outcome, put, withDriver, write } from "../../support/driver.ts"
import { finalFailure, read } from "../../support/timeline.ts"
import { postgresFence } from "../../system/format/formatFences.ts"
import { backends, freshSchema, holdPartitionLock, run, server, session, untilRows } from "./support.ts"

const NEXT = FORMAT_VERSION + 1

const untilBlocked = (statement: string) =>
  untilRows(`SELECT FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE '%${statement}%'`)

describe("the fence of a PostgreSQL store", () => {
  it.live("the fence waits for a commit that releases its lock early, and that commit is acknowledged", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      // Slow flushes make a contended commit release its lock early, and flush with the sequence `flush`.
      yield* run(`CREATE ROLE ${schema} SUPERUSER LOGIN; ALTER ROLE ${schema} SET commit_siblings = 0;
        ALTER ROLE ${schema} SET commit_delay = 1000`)
      const [backend] = yield* backends(1, schema, server.url.replace("postgres@", `${schema}@`))
      const fence = postgresFence(server.url, schema)
      yield* Effect.replicateEffect(write(backend!, put("key", "before")), 10)
      yield* run(`SELECT setval('${schema}.flush', 1, false)`)
      const releaseLock = yield* holdPartitionLock(schema)
      const commit = yield* Effect.forkChild(write(backend!, put("key", "in flight")))
      yield* untilBlocked(".commit(")
      const fenced = yield* Effect.forkChild(Effect.andThen(fence.set(-NEXT), fence.contents))
      yield* Effect.andThen(untilBlocked("TRUNCATE"), releaseLock)
      assert.include(JSON.stringify(yield* Fiber.join(fenced)), Buffer.from("in flight").toString("hex"))
      yield* Fiber.join(commit)
      assert.deepStrictEqual(yield* run(`SELECT is_called FROM ${schema}.flush`), [{ is_called: true }])
    }))

  it.live("a commit whose snapshot is older than the fence is refused", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const [[backend], other] = [yield* backends(1, schema), yield* session]
      yield* write(backend!, put("key", "before"))
      const { contents } = postgresFence(server.url, schema)
      const before = yield* contents
      yield* other(`BEGIN; UPDATE ${schema}.meta SET format = ${-NEXT}; TRUNCATE ${schema}.incarnation`)
      const commit = yield* Effect.forkChild(outcome(write(backend!, put("key", "late"))))
      yield* Effect.andThen(untilBlocked(".commit("), other("COMMIT"))
      assert.notStrictEqual(yield* Fiber.join(commit), "success")
      assert.deepStrictEqual(yield* contents, before)
    }))

  it.live("a watch fires if its layer loses its sessions, and the fenced store refuses new ones", () =>
    Effect.gen(function*() {
      const [schema, fired] = [freshSchema(), Deferred.makeUnsafe<void>()]
      yield* run(`CREATE ROLE ${schema} SUPERUSER LOGIN`)
      const [backend] = yield* backends(1, schema, server.url.replace("postgres@", `${schema}@`))
      const fire = () => void Deferred.doneUnsafe(fired, Effect.void)
      const watches = [{ key: bytes("key"), fire, fail: () => {}, onCancel: undefined }]
      yield* withDriver(backend!, (driver) => Effect.andThen(get(driver, "key"), commitWith(driver, [], { watches })))
      yield* run(`UPDATE ${schema}.meta SET format = ${-NEXT};
        SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '${schema}'`)
      yield* Deferred.await(fired)
    }))

  for (const isolation of ISOLATION_LEVELS) {
    live(
      `the fence waits for a caller-managed transaction at ${isolation} that has staged writes`,
      (schema) =>
        Effect.gen(function*() {
          const [db, fence] = [yield* client, postgresFence(server.url, schema)]
          yield* Effect.andThen(db.create, db.run(`BEGIN ISOLATION LEVEL ${isolation}`))
          yield* Effect.andThen(db.insert("order"), PostgresBackend.transactWith(db.pg, set("staged", 1)))
          const fenced = yield* Effect.forkChild(Effect.andThen(fence.set(-NEXT), fence.contents))
          yield* Effect.andThen(untilBlocked("TRUNCATE"), db.code("COMMIT"))
          const contents = yield* Fiber.join(fenced)
          assert.deepStrictEqual(yield* fence.contents, contents)
          const isStored = JSON.stringify(contents).includes(Buffer.from("staged").toString("hex"))
          assert.deepStrictEqual(yield* db.orders, isStored ? ["order"] : [])
        })
    )

    live(
      `a caller-managed transaction at ${isolation} that began before the fence cannot write`,
      (schema) =>
        Effect.gen(function*() {
          const [db, fence] = [yield* client, postgresFence(server.url, schema)]
          yield* db.run(`BEGIN ISOLATION LEVEL ${isolation}; SELECT 1`)
          yield* fence.set(-NEXT)
          const before = yield* fence.contents
          assert.strictEqual(yield* outcome(PostgresBackend.transactWith(db.pg, set("late", 1))), "FormatMismatch")
          yield* db.run("COMMIT")
          assert.deepStrictEqual(yield* fence.contents, before)
        })
    )
  }

  it.live("a running read-only layer refuses a fenced store and a migrated one", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      yield* Effect.flatMap(backends(1, schema), ([backend]) => write(backend!, put("key", "old")))
      const layer = PostgresBackend.layer({ url: server.url, schema, readOnly: true })
      const reader = Context.get(yield* Layer.build(layer), Backend.Backend)
      assert.strictEqual(yield* read(reader, "key"), "old")
      for (const format of [-NEXT, NEXT]) {
        yield* postgresFence(server.url, schema).set(format)
        assert.strictEqual(yield* outcome(read(reader, "key")), "FormatMismatch")
      }
    }))

  it.live("a process of the old format is not given the incarnation that the new format has started", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const [backend] = yield* backends(1, schema)
      const open = (format: number) =>
        Effect.map(
          run(`SELECT ${schema}.open_incarnation(${format}, store, NULL, 0) id FROM ${schema}.meta`),
          ([row]) => row.id
        )
      yield* postgresFence(server.url, schema).set(NEXT)
      assert.isString(yield* open(NEXT))
      assert.isNull(yield* open(FORMAT_VERSION))
      assert.strictEqual((yield* finalFailure(write(backend!, put("key", "old"))))._tag, "FormatMismatch")
    }))
})
