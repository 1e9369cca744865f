/** Commits that follow a layer's own: they take the short way, and miss nothing by it. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import { Client } from "pg"
import { vi } from "vitest"
import { SERIES_COMMITS } from "../../src/internal/postgres/series.ts"
import { guessing, stored, writing } from "../suites/backend/guesses.ts"
import { between, bytes, clear, commit, outcome, point, put, within, write } from "../support/driver.ts"
import { live } from "../support/standingTime.ts"
import { backends, COMMITS, freshSchema, run, server, turnOf, until } from "./support.ts"

/** Two layers, of which the first is in a series; `sent` gives the functions that commits have called since it was last asked. */
const inSeries = Effect.fnUntraced(function*(url = server.url) {
  const schema = freshSchema()
  const [one, two] = yield* backends(2, schema, url)
  const next = guessing(one!, writing)
  yield* write(one!, put("a", "1"))
  yield* Effect.replicateEffect(next, SERIES_COMMITS)
  const spy = vi.spyOn(Client.prototype, "query")
  yield* Effect.addFinalizer(() => Effect.sync(() => spy.mockRestore()))
  const sent = () => spy.mock.calls.splice(0).flatMap(([query]: Array<any>) => COMMITS.exec(query.text)?.[1] ?? [])
  return { schema, one: one!, two: two!, next, sent }
})

describe("the next commit of a series", () => {
  live("takes the short way, and conflicts with who has read before it", function*() {
    const { next, sent, two } = yield* inSeries()
    const theirs = yield* within(two, (driver) =>
      Effect.gen(function*() {
        yield* driver.get(bytes("out"))
        assert.deepStrictEqual([yield* next, sent()], ["success", ["follow"]])
        return yield* outcome(commit(driver, [put("b", "")], { reads: [point("out")] }))
      }))
    assert.strictEqual(theirs, "Conflict")
  })

  const changes = [
    ["its key", put("a", "2"), "Conflict"],
    ["its key away", clear("a"), "Conflict"],
    ["into its range", put("q1", ""), "Conflict"],
    ["elsewhere", put("z", ""), "success"]
  ] as const
  for (const [what, change, expected] of changes) {
    for (const who of ["one", "two"] as const) {
      live(`ends with ${expected} when layer ${who} has written ${what}`, function*() {
        const series = yield* inSeries()
        yield* within(series[who], (driver) => commit(driver, [change], { reads: [point("b")] }))
        assert.strictEqual(yield* series.next, expected)
      })
    }
  }

  live("sees who had the lock while it waited", function*() {
    const { next, schema, two } = yield* inSeries()
    const giveUp = yield* turnOf(schema)
    const waiting = (count: number) => until(`SELECT FROM pg_locks WHERE NOT granted HAVING count(*) = ${count}`)
    yield* Effect.andThen(Effect.forkChild(write(two, put("a", "2"))), waiting(1))
    const following = yield* Effect.forkChild(next)
    yield* Effect.andThen(waiting(2), giveUp)
    assert.strictEqual(yield* Fiber.join(following), "Conflict")
  })

  live("is not misled by a standby that has given its last version to somebody else", function*() {
    const { next, schema } = yield* inSeries()
    yield* run(`UPDATE ${schema}.log SET origin = 7; UPDATE ${schema}.data SET value = '2' WHERE key = 'a'`)
    assert.strictEqual(yield* next, "Conflict")
  })

  live("nor when a commit has taken the long way since", function*() {
    const { next, one, schema, sent } = yield* inSeries()
    yield* run(`UPDATE ${schema}.log SET origin = 7; UPDATE ${schema}.data SET value = '2' WHERE key = 'a'`)
    yield* within(one, (driver) => {
      driver.guesses!.guess(point("new"), undefined)
      return commit(driver, [put("new", "")], { reads: [point("new")] })
    })
    assert.deepStrictEqual([sent(), yield* next], [["commit"], "Conflict"])
  })

  // such a commit goes past the series
  const twoLanes = [put("a", "2"), put("\x15\x01a", "")]

  live("conflicts with a commit of its own layer to several lanes", function*() {
    const { one } = yield* inSeries()
    const ended = yield* within(
      one,
      (driver) => driver.get(bytes("a")).pipe(Effect.andThen(write(one, ...twoLanes)), Effect.andThen(writing(driver)))
    )
    assert.strictEqual(ended, "Conflict")
  })

  live("knows nothing from before such a commit", function*() {
    const { next, one } = yield* inSeries()
    yield* write(one, ...twoLanes)
    yield* within(one, writing)
    assert.strictEqual(yield* next, "Conflict")
  })

  const others: Record<string, typeof writing> = {
    "sets a long key": (driver) => outcome(commit(driver, [put("k".repeat(2_001), "")], { reads: [point("a")] })),
    "clears a range": (driver) =>
      outcome(commit(driver, [put("b", ""), { op: "clearRange", ...between("x", "y") }], { reads: [point("a")] })),
    "relies on nothing": (driver) => outcome(commit(driver, [put("b", "")])),
    "has guessed its version": (driver) => {
      assert.isDefined(driver.guesses!.guessVersion(bytes("a")))
      return writing(driver)
    }
  }
  for (const [title, end] of Object.entries(others)) {
    live(`does not try the short way when it ${title}`, function*() {
      const { one, sent } = yield* inSeries()
      assert.deepStrictEqual([yield* within(one, end), sent()], ["success", ["commit"]])
    })
  }

  live("sets keys that are there beside those that are not", function*() {
    const { next, one, sent, two } = yield* inSeries()
    yield* next
    yield* guessing(
      one,
      (driver) => commit(driver, [put("out", "x"), put("new", "y"), put("a", "z")], { reads: [point("a")] })
    )
    assert.deepStrictEqual(sent(), ["follow", "follow"])
    assert.deepStrictEqual(yield* Effect.forEach(["out", "new", "a"], (key) => stored(two, key)), ["x", "y", "z"])
  })

  live("shortens the log", function*() {
    const { next, schema, sent } = yield* inSeries()
    yield* run(`UPDATE ${schema}.log SET at = at - interval '1 minute'`)
    assert.deepStrictEqual([yield* next, sent()], ["success", ["follow"]])
    assert.lengthOf(yield* run(`SELECT FROM ${schema}.log`), 2)
  })

  const obstacles: Record<string, readonly [options: string, statement: (schema: string) => string]> = {
    "commits are not flushed by default": ["-c synchronous_commit=off", () => ""],
    "transactions are serializable by default": ["-c default_transaction_isolation=serializable", () => ""],
    "the sequence has gone back": ["", (schema) => `SELECT setval('${schema}.version', 1)`],
    "the short procedure fails": ["", (schema) => `DROP PROCEDURE ${schema}.follow`]
  }
  for (const [title, [options, statement]] of Object.entries(obstacles)) {
    live(`takes the long way where ${title}`, function*() {
      const { one, schema, sent, two } = yield* inSeries(`${server.url}?options=${encodeURIComponent(options)}`)
      yield* run(statement(schema))
      yield* guessing(one, (driver) => commit(driver, [put("a", "2")], { reads: [point("a")] }))
      assert.deepStrictEqual([sent(), yield* stored(two, "a")], [["follow", "commit"], "2"])
    })
  }
})
