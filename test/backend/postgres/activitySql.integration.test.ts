// @module-tag own-postgres because a test kills the server.
/** The statements of an `activitySql` take effect exactly once. */
import { PgClient } from "@effect/sql-pg"
import { assert, describe, it } from "@effect/vitest"
import { Effect, Exit, Latch, Layer, Logger, Redacted, Schema, Scope, Stream } from "effect"
import { Admin, DgenWorkflow, MemoryBackend, PostgresBackend, Tenant } from "effect-dgen"
import { SqlClient } from "effect/sql"
import type { SqlError } from "effect/sql/SqlError"
import { Activity, WorkflowEngine } from "effect/workflow"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { ISOLATION_LEVELS, live } from "../../store/userTransaction/userClient.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { untilStopped } from "../../support/stoppedProcess.ts"
import { until, untilTrue } from "../../support/until.ts"
import { awaitSignal, Flow, signal, start, undoable, untilStatus } from "../../workflows/observe.ts"
import { type Body, defectOf, increment, readCounter, step } from "../../workflows/support.ts"
import { createTables } from "./projectedTable.ts"
import { type ProxiedConnection, scopedProxy } from "./proxy.ts"
import { insert, lockTotal, sqlStep } from "./sqlStep.ts"
import { freshSchema, ownServer, run as query, untilRows } from "./support.ts"

const server = ownServer()

type SqlBody = Effect.Effect<string, string, Effect.Services<Body> | SqlClient.SqlClient | Tenant.Tenant>
type Services = WorkflowEngine.WorkflowEngine | Tenant.Tenant | Scope.Scope

const Engine = DgenWorkflow.layer({ leaseTimeout: "5 seconds" })

/** Runs `body` as the function of `Flow`, and returns an effect that stops doing so. */
const startWorker = Effect.fnUntraced(function*(
  body: SqlBody | ((n: number) => SqlBody),
  { maxConnections = 10, url = server.url } = {}
) {
  const client = yield* Layer.build(PgClient.layer({ url: Redacted.make(url), maxConnections }))
  const scope = yield* Scope.fork(yield* Effect.scope)
  const worker = Flow.toLayer(({ n }) => Effect.isEffect(body) ? body as SqlBody : body(n))
  yield* Effect.provideContext(Layer.buildWithScope(worker, scope), client)
  return Scope.close(scope, Exit.void)
})

const execute = Flow.execute({ n: 1 })

const runFlow = (...args: Parameters<typeof startWorker>) => Effect.andThen(startWorker(...args), execute)

const inserted = (schema: string) =>
  Effect.map(query(`SELECT event FROM ${schema}_events ORDER BY event`), (rows) => rows.map(({ event }) => event))

const statement = (text: string) => SqlClient.SqlClient.use((sql) => sql.unsafe(text))

const untilIdle = until(
  query("SELECT FROM pg_stat_activity WHERE state LIKE 'idle in transaction%' AND query ILIKE '%_events%'"),
  (rows) => rows.length === 0
)

/** Counts its runs. The first one opens `hasBegun`, and waits for `mayEnd`. */
const makeGate = () => {
  const gate = {
    runs: 0,
    hasBegun: Latch.makeUnsafe(false),
    mayEnd: Latch.makeUnsafe(false),
    pass: Effect.suspend((): Effect.Effect<void> =>
      ++gate.runs > 1 ? Effect.void : Effect.andThen(gate.hasBegun.open, gate.mayEnd.await)
    )
  }
  return gate
}

/** The test returns the events that the table must then have. */
const test = (title: string, body: (schema: string) => Effect.Effect<ReadonlyArray<number>, unknown, Services>) =>
  live(title, (schema) =>
    Effect.gen(function*() {
      yield* query(createTables(schema))
      const expected = yield* body(schema)
      assert.deepStrictEqual(yield* inserted(schema), [...expected])
      assert.isEmpty(yield* Stream.runCollect(Admin.tenants.check()))
    }).pipe(Effect.scoped, Effect.provide(Layer.provideMerge(Engine, Logger.layer([])))))

describe("the result of activitySql", () => {
  for (const level of ISOLATION_LEVELS) {
    test(`a SQL step commits once with its transaction effects at ${level}, and a replay does not run it`, (schema) =>
      Effect.gen(function*() {
        let [runs, callbacks] = [0, 0]
        const rest = SqlClient.SqlClient.use((sql) =>
          Effect.all([
            Effect.sync(() => runs++),
            statement("SHOW transaction_isolation").pipe(
              Effect.map((rows) => assert.deepStrictEqual(rows, [{ transaction_isolation: level.toLowerCase() }]))
            ),
            sql.afterCommit(Effect.sync(() => void callbacks++)),
            Effect.orDie(PostgresBackend.transactWith(sql, increment("counter")))
          ])
        )
        const first = Effect.provideService(
          sqlStep(schema, 1, rest),
          SqlClient.BeginTransaction,
          `BEGIN ISOLATION LEVEL ${level}`
        )
        const body = Effect.tap(
          Effect.orDie(Effect.timeout(first, "1 hour")),
          Effect.andThen(awaitSignal("a"), sqlStep(schema, 2))
        )
        const stop = yield* startWorker(body)
        yield* Effect.all([start(), untilStatus("suspended"), stop, signal("a")])
        assert.strictEqual(yield* runFlow(body), "step 1")
        assert.deepStrictEqual([runs, callbacks, yield* Tenant.transact(readCounter("counter"))], [1, 1, 1])
        return [1, 2]
      }))
  }

  test("a SQL step that fails is rolled back and recorded, and Activity.retry runs it again", (schema) =>
    Effect.gen(function*() {
      let runs = 0
      const flaky = Effect.suspend(() => ++runs < 3 ? Effect.fail("declined") : Effect.void)
      const body = Effect.tap(Activity.retry(sqlStep(schema, 1, flaky), { times: 5 }), awaitSignal("a"))
      const stop = yield* startWorker(body)
      yield* Effect.all([start(), untilStatus("suspended"), stop, signal("a")])
      assert.deepStrictEqual([yield* runFlow(body), runs], ["step 1", 3])
      return [1]
    }))

  const defects: Record<string, readonly [(schema: string) => SqlBody, RegExp]> = {
    "dies": [(schema) => sqlStep(schema, 1, Effect.die(new Error("a bug"))), /a bug/],
    "has an invalid statement": [(schema) => sqlStep(schema, 1, statement("SELECT 1 / 0")), /SqlError/],
    "commits by itself": [(schema) => sqlStep(schema, 1, statement("COMMIT")), /must not end/],
    "makes its transaction read-only": [
      (schema) => sqlStep(schema, 1, statement("SET TRANSACTION READ ONLY")),
      /must not make.*READ ONLY/
    ],
    "violates a deferred constraint": [(schema) => sqlStep(schema, 1, insert(schema, 1)), /SqlError/],
    "runs an activity": [(schema) => sqlStep(schema, 1, step([], "inner")), /"inner".*outside activitySql/],
    "is inside another SQL transaction": [
      (schema) =>
        Activity.make({
          name: "outer",
          success: Schema.String,
          execute: SqlClient.SqlClient.use((sql) => Effect.orDie(sql.withTransaction(sqlStep(schema, 1))))
        }),
      /inside another SQL transaction/
    ],
    "has a result that cannot be encoded": [
      (schema) =>
        Effect.map(
          DgenWorkflow.activitySql({ name: "a", success: Schema.Int, execute: Effect.as(insert(schema, 1), 0.5) }),
          String
        ),
      /cannot be encoded/
    ]
  }
  for (const [mistake, [body, message]] of Object.entries(defects)) {
    test(`a SQL step that ${mistake} commits nothing and is a defect`, (schema) =>
      Effect.gen(function*() {
        yield* query(`ALTER TABLE ${schema}_events ADD UNIQUE (event) INITIALLY DEFERRED`)
        assert.match(yield* defectOf(runFlow(body(schema))), message)
        return []
      }))
  }

  const endings = [
    "/* billing */ COMMIT",
    "/* a /* nested */ -- comment */ commit",
    "-- billing\nCOMMIT",
    "-- /* billing\rEND",
    " ; ;COMMIT AND CHAIN",
    "/**/ABORT",
    "/**/ROLLBACK /* TO */ WORK",
    "ROLLBACK -- TO a",
    "PREPARE/**/TRANSACTION 'a'"
  ]
  /** The method of `PgClient` that reaches its connection without the `SqlClient`. */
  const unwatched = (text: string) =>
    SqlClient.SqlClient.use((sql) => (sql as unknown as PgClient.PgClient).queryTextValues(text))
  const attempts: ReadonlyArray<readonly [string, Effect.Effect<unknown, SqlError, SqlClient.SqlClient>, RegExp]> = [
    ...endings.map((text) => [JSON.stringify(text), statement(text), /must not end/] as const),
    ["several statements in one", statement("SELECT 1; COMMIT; BEGIN"), /SqlError/],
    ["a procedure", statement("DO 'BEGIN COMMIT; END'"), /SqlError/],
    ["a stream", SqlClient.SqlClient.use((sql) => Stream.runCollect(sql`ROLLBACK`.stream)), /must not end/],
    [
      "a batch",
      SqlClient.SqlClient.use((sql) => sql.batch([sql`SELECT 1`, sql`/**/COMMIT`])),
      /must not end/
    ],
    ...["COMMIT", "COMMIT AND CHAIN", "ROLLBACK AND CHAIN"].map((text) =>
      [`an unwatched ${text}`, unwatched(text), /has ended the library's transaction/] as const
    )
  ]
  for (const [means, end, message] of attempts) {
    test(`a SQL step cannot end its transaction with ${means}, commits nothing and does not run again`, (schema) =>
      Effect.gen(function*() {
        let runs = 0
        const rest = Effect.all([Effect.sync(() => runs++), end, insert(schema, 2)])
        assert.match(yield* defectOf(runFlow(sqlStep(schema, 1, rest))), message)
        assert.strictEqual(runs, 1)
        return []
      }))
  }

  test("a SQL step that goes on after an unwatched ROLLBACK is reported as not atomic", (schema) =>
    Effect.gen(function*() {
      const rest = Effect.andThen(unwatched("ROLLBACK"), insert(schema, 2))
      assert.match(yield* defectOf(runFlow(sqlStep(schema, 1, rest))), /later statements may have committed/)
      return [2]
    }))

  test("a SQL step can use savepoints, immediate constraints and words that end a transaction elsewhere", (schema) =>
    Effect.gen(function*() {
      const rest = Effect.all([
        // The caught error makes the step run again, with a savepoint around each statement.
        Effect.ignore(statement("SELECT 1 / 0")),
        statement("/* mine */ SAVEPOINT a"),
        insert(schema, 2),
        ...[
          "ROLLBACK /* not all */ WORK -- only\n TO SAVEPOINT a",
          "-- COMMIT\nRELEASE a",
          "/* a /* b */ COMMIT */ SELECT '; COMMIT', CASE WHEN true THEN 1\nEND",
          "DO $$ BEGIN PERFORM 1; END $$",
          "SET CONSTRAINTS ALL IMMEDIATE",
          "RESET ALL"
        ].map(statement)
      ])
      assert.strictEqual(yield* runFlow(sqlStep(schema, 1, rest)), "step 1")
      return [1]
    }))

  test("a SQL step can catch errors, nest transactions and change its role", (schema) =>
    Effect.gen(function*() {
      let callbacks = 0
      const invalid = statement("SELECT 1 / 0")
      const rest = SqlClient.SqlClient.use((sql) =>
        Effect.all([
          sql.afterCommit(Effect.sync(() => void callbacks++)),
          Effect.ignore(invalid),
          Effect.ignore(sql.withTransaction(Effect.andThen(insert(schema, 2), invalid))),
          Effect.timeoutOption(statement("SELECT pg_sleep(1000)"), "50 millis"),
          sql.withTransaction(insert(schema, 3)),
          statement("SET LOCAL ROLE pg_monitor")
        ])
      )
      assert.deepStrictEqual([yield* runFlow(sqlStep(schema, 1, rest)), callbacks], ["step 1", 1])
      return [1, 3]
    }))

  test("a SQL step runs again after a conflict or a lost session, even if it reports that as its own error", (schema) =>
    Effect.gen(function*() {
      const faults = ["40001", "40P01"].map((state) => `DO 'BEGIN RAISE SQLSTATE ''${state}''; END'`)
      faults.push("SELECT pg_terminate_backend(pg_backend_pid())")
      const fault = Effect.mapError(Effect.suspend(() => statement(faults.shift() ?? "SELECT")), () => "failed")
      assert.deepStrictEqual([yield* runFlow(sqlStep(schema, 1, fault)), faults], ["step 1", []])
      return [1]
    }))
})

describe("activitySql and concurrency", () => {
  test("a signal cancels a SQL step in progress, which blocks no other commit and is rolled back", (schema) =>
    Effect.gen(function*() {
      const gate = makeGate()
      const slow = sqlStep(schema, 1, Effect.andThen(lockTotal(schema), gate.pass))
      yield* startWorker((n) =>
        n === 2
          ? sqlStep(schema, 3)
          : Effect.tap(Effect.race(slow, awaitSignal("a")), sqlStep(schema, 2, lockTotal(schema)))
      )
      yield* Effect.all([start(), gate.hasBegun.await, Flow.execute({ n: 2 }), signal("a")])
      assert.strictEqual(yield* execute, "a")
      return [2, 3]
    }))

  test("a SQL step that outlasts its lease timeout keeps the lease", (schema) =>
    Effect.gen(function*() {
      let runs = 0
      const slow = Effect.suspend(() => (runs++, statement("SELECT pg_sleep(7)")))
      assert.deepStrictEqual([yield* runFlow(sqlStep(schema, 1, slow)), runs], ["step 1", 1])
      return [1]
    }))

  test("a race of SQL steps, or of a step and a timer, commits exactly the winner", (schema) =>
    Effect.gen(function*() {
      yield* startWorker((n) =>
        Effect.raceAll([
          sqlStep(schema, 2 * n),
          sqlStep(schema, 2 * n + 1),
          Effect.delay(Effect.succeed("late"), 10 * n)
        ])
      )
      const winners = yield* Effect.forEach(Array.from({ length: 30 }), (_, n) => Flow.execute({ n }), {
        concurrency: 4
      })
      yield* untilIdle
      return winners.filter((winner) => winner !== "late").map((winner) => Number(winner.slice("step ".length)))
    }))

  test("concurrent SQL steps of more executions than connections each commit once", (schema) =>
    Effect.gen(function*() {
      const events = Array.from({ length: 60 }, (_, event) => event)
      yield* startWorker((n) => {
        const steps = events.slice(3 * n, 3 * n + 3).map((event) => sqlStep(schema, event, lockTotal(schema)))
        const counted = DgenWorkflow.activityTx({ name: "count", execute: Effect.asVoid(increment("counter")) })
        return Effect.as(Effect.all([...steps, counted], { concurrency: "unbounded" }), "done")
      }, { maxConnections: 2 })
      yield* Effect.forEach(events.slice(0, 20), (n) => Flow.execute({ n }), { concurrency: "unbounded" })
      assert.strictEqual(yield* Tenant.transact(readCounter("counter")), 20)
      return events
    }))

  test("a COMMIT that waits for a concurrent SQL step of its execution lets that step go first", (schema) =>
    Effect.gen(function*() {
      yield* query(`ALTER TABLE ${schema}_events ADD UNIQUE (event) INITIALLY DEFERRED`)
      const hasInserted = Latch.makeUnsafe(false)
      const isBlocked = untilRows(
        "SELECT FROM pg_stat_activity WHERE query = 'COMMIT' AND wait_event = 'transactionid'"
      )
      const first = sqlStep(schema, 1, Effect.andThen(hasInserted.open, isBlocked))
      const second = Effect.ignoreCause(sqlStep(schema, 2, Effect.andThen(hasInserted.await, insert(schema, 1))))
      yield* runFlow(Effect.as(Effect.all([first, second], { concurrency: 2 }), "done"))
      return [1]
    }))

  for (const [method, expected] of [["interrupt", [1]], ["interruptUnsafe", []]] as const) {
    test(`${method} ${expected.length > 0 ? "awaits" : "rolls back"} a SQL step, and starts no other`, (schema) =>
      Effect.gen(function*() {
        const gate = makeGate()
        yield* startWorker(Effect.andThen(sqlStep(schema, 1, gate.pass), sqlStep(schema, 2)))
        const id = yield* start()
        yield* gate.hasBegun.await
        yield* (yield* WorkflowEngine.WorkflowEngine)[method](Flow, id)
        if (method === "interrupt") yield* gate.mayEnd.open
        yield* Effect.all([untilStatus("interrupted"), gate.mayEnd.open, untilIdle])
        return expected
      }))
  }
})

describe("activitySql and faults", () => {
  const startChild = (schema: string, signal: NodeJS.Signals) =>
    Effect.acquireRelease(
      Effect.sync(() =>
        spawn(process.execPath, [path.join(import.meta.dirname, "sqlStepChild.ts"), server.url, schema, signal], {
          stdio: ["ignore", "ignore", "inherit"]
        })
      ),
      (child) => Effect.sync(() => child.kill("SIGKILL"))
    )

  const threeSteps = (schema: string, rest: Effect.Effect<unknown> = Effect.void) =>
    sqlStep(schema, 1).pipe(
      Effect.andThen(sqlStep(schema, 2, Effect.andThen(lockTotal(schema), rest))),
      Effect.andThen(sqlStep(schema, 3))
    )

  test("a SQL step commits once when its process is killed between its statements and its commit", (schema) =>
    Effect.gen(function*() {
      skipUnless("signals")
      yield* start()
      const child = yield* startChild(schema, "SIGKILL")
      yield* untilTrue(() => child.signalCode !== null)
      assert.deepStrictEqual([yield* inserted(schema), yield* runFlow(threeSteps(schema))], [[1], "step 3"])
      return [1, 2, 3]
    }))

  test("a SQL step takes over from a stopped process that holds row locks, which then commits nothing", (schema) =>
    Effect.gen(function*() {
      skipUnless("signals", "ps")
      yield* start()
      const child = yield* startChild(schema, "SIGSTOP")
      yield* untilRows(
        "SELECT FROM pg_stat_activity WHERE state = 'idle in transaction' AND query LIKE 'UPDATE%_total%'"
      )
      yield* untilStopped(child)
      const stop = yield* startWorker(threeSteps(schema))
      assert.strictEqual(yield* execute, "step 3")
      yield* Effect.all([stop, Effect.sync(() => child.kill("SIGCONT")), start(2)])
      // The child is stopped again in the second execution, so it has had time for the first.
      yield* until(inserted(schema), (events) => events.length > 3)
      return [1, 1, 2, 3]
    }))

  /** Returns a proxy that calls `inject` before it forwards the first COMMIT of a step. */
  const atFirstCommit = Effect.fnUntraced(function*(inject: (connection: ProxiedConnection) => void) {
    const { drop, onConnection, url } = yield* scopedProxy(server)
    const proxy = { url, drop, injected: 0 }
    onConnection((connection) => {
      let isArmed = false
      connection.onData("requests", (chunk) => {
        if (isArmed && proxy.injected === 0) {
          proxy.injected++
          inject(connection)
        }
        isArmed = chunk.includes("stage_call")
      })
    })
    return proxy
  })

  const faults: Record<string, readonly [(connection: ProxiedConnection) => void, runs: number]> = {
    "its COMMIT is lost": [(connection) => connection.drop(), 2],
    "the answer to its COMMIT is lost": [(connection) => {
      connection.silence("responses")
      connection.onData("responses", () => connection.drop())
    }, 1],
    "the answer to its COMMIT never arrives": [(connection) => connection.silence("responses"), 1]
  }
  for (const [fault, [inject, expectedRuns]] of Object.entries(faults)) {
    test(`a SQL step commits once when ${fault}`, (schema) =>
      Effect.gen(function*() {
        let runs = 0
        const proxy = yield* atFirstCommit(inject)
        const body = Effect.tap(sqlStep(schema, 1, Effect.sync(() => runs++)), sqlStep(schema, 2))
        assert.deepStrictEqual([yield* runFlow(body, proxy), proxy.injected, runs], ["step 1", 1, expectedRuns])
        proxy.drop()
        return [1, 2]
      }))
  }

  /** Holds back the first COMMIT of a step. `release` delivers it, and waits until the server has answered. */
  const delayFirstCommit = Effect.gen(function*() {
    let held: ProxiedConnection | undefined
    const proxy = yield* atFirstCommit((connection) => (held = connection).silence("requests"))
    const release = Effect.callback<void>((resume) => {
      held!.onData("responses", () => resume(Effect.void))
      held!.resume()
    })
    return { url: proxy.url, isHeld: untilTrue(() => held !== undefined), release }
  })

  test("a COMMIT that arrives after its SQL step has lost a race commits nothing", (schema) =>
    Effect.gen(function*() {
      const proxy = yield* delayFirstCommit
      yield* startWorker(
        Effect.tap(Effect.race(sqlStep(schema, 1), awaitSignal("a")), step([], "after", proxy.release)),
        proxy
      )
      yield* Effect.all([start(), proxy.isHeld, signal("a")])
      assert.strictEqual(yield* execute, "a")
      return []
    }))

  /** An activity around SQL steps. Unlike the function, it can cancel one during its COMMIT. */
  const enclosing = (execute: SqlBody) =>
    Activity.make({ name: "order", success: Schema.String, error: Schema.String, execute })

  test("a COMMIT that arrives after an enclosing activity has cancelled its SQL step commits nothing", (schema) =>
    Effect.gen(function*() {
      const proxy = yield* delayFirstCommit
      const order = enclosing(Effect.race(sqlStep(schema, 1), Effect.as(proxy.isHeld, "cancelled")))
      assert.strictEqual(yield* runFlow(Effect.tap(order, step([], "after", proxy.release)), proxy), "cancelled")
      return []
    }))

  test("a SQL step that was cancelled after its COMMIT does not write again when its activity repeats it", (schema) =>
    Effect.gen(function*() {
      const proxy = yield* atFirstCommit((connection) => connection.silence("responses"))
      const cancelled = Effect.race(sqlStep(schema, 1), untilRows(`SELECT FROM ${schema}_events`))
      assert.strictEqual(yield* runFlow(enclosing(Effect.andThen(cancelled, sqlStep(schema, 1))), proxy), "step 1")
      proxy.drop()
      return [1]
    }))

  test("the execute of a SQL step writes nothing if a cancelled call turns out to have committed it", (schema) =>
    Effect.gen(function*() {
      const proxy = yield* atFirstCommit((connection) => connection.silence("responses"))
      const cancelled = Effect.race(sqlStep(schema, 1), untilRows(`SELECT FROM ${schema}_events`))
      // Unlike a new call, `execute` begins before the result of the cancelled COMMIT is known.
      const order = enclosing(Effect.andThen(cancelled, sqlStep(schema, 1).execute))
      assert.strictEqual(yield* runFlow(order, proxy), "step 1")
      proxy.drop()
      return [1]
    }))

  test("the execute of a SQL step that has committed returns its result to an activity that runs again", (schema) =>
    Effect.gen(function*() {
      const order = enclosing(Effect.tap(sqlStep(schema, 1).execute, awaitSignal("a")))
      const stop = yield* startWorker(order)
      yield* Effect.all([start(), untilStatus("suspended"), stop, signal("a")])
      assert.strictEqual(yield* runFlow(order), "step 1")
      return [1]
    }))

  test("the COMMIT of a SQL step fails if the lease was lost after the step had checked it", (schema) =>
    Effect.gen(function*() {
      const proxy = yield* delayFirstCommit
      const stop = yield* startWorker(sqlStep(schema, 1), proxy)
      yield* Effect.all([start(), proxy.isHeld, stop])
      // The next version has no SQL step, so nothing terminates the session.
      yield* Effect.all([startWorker(awaitSignal("a")), untilStatus("suspended"), proxy.release])
      return []
    }))

  test("a SQL step commits once when the database restarts during its body", (schema) =>
    Effect.gen(function*() {
      const gate = makeGate()
      yield* startWorker(threeSteps(schema, gate.pass))
      yield* Effect.all([
        start(),
        gate.hasBegun.await,
        Effect.promise(() => server.kill().then(server.start)),
        gate.mayEnd.open
      ])
      assert.deepStrictEqual([yield* execute, gate.runs], ["step 3", 2])
      return [1, 2, 3]
    }))

  test("a SqlClient for another database stops the execution without compensating it, until that is fixed", (schema) =>
    Effect.gen(function*() {
      const log: Array<string> = []
      const body = Effect.andThen(undoable(log, "a"), sqlStep(schema, 1, Effect.sync(() => log.push("body"))))
      yield* query(`CREATE DATABASE ${schema}`)
      const stop = yield* startWorker(body, { url: server.url.replace(/\w+$/, schema) })
      yield* start()
      const { problem } = yield* untilStatus("stopped")
      assert.match(JSON.stringify(problem), /step 1.*one PostgreSQL database.*different store/)
      assert.deepStrictEqual(log, ["a"])
      yield* stop
      assert.deepStrictEqual([yield* runFlow(body), log], ["step 1", ["a", "body"]])
      return [1]
    }))

  it.live("a SQL step on another store stops the execution, with a problem that names the store", () =>
    Effect.gen(function*() {
      yield* Effect.all([startWorker(sqlStep(freshSchema(), 1)), start()])
      assert.match(JSON.stringify((yield* untilStatus("stopped")).problem), /step 1.*but the store is memory/i)
    }).pipe(
      Effect.scoped,
      Effect.provide(Layer.provideMerge(Engine, Layer.provide(Tenant.layer(["app"]), MemoryBackend.layer))),
      Effect.provide(Logger.layer([]))
    ))
})
