/** Tests the list of concurrency keys, and the limits that an operator sets. */
import { assert, describe } from "@effect/vitest"
import { Effect, Option, Schema } from "effect"
import { Admin, Backend, Jobs, Tenant, type Tuple } from "effect-dgen"
import type { LimitChanges } from "../../../src/internal/jobs/storage/limits.ts"
import type { KeyListOptions, KeyRow } from "../../../src/internal/tools/admin/concurrencyKeys/keyList.ts"
import type { Count } from "../../../src/internal/tools/admin/operation/counts.ts"
import { makeTests, otherTenantLayer, until } from "../../server/support.ts"
import { inBatches } from "../../support/inBatches.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { virtualOnly } from "../../support/suiteTime.ts"
import { aroundCommits } from "../../workflows/observe.ts"
import { dashboard } from "./requests.ts"

const { transact } = Tenant

const Mail = Jobs.make("mail", { data: Schema.Null, maxRunningPerConcurrencyKey: 2 })
const HOURLY = { limit: 1, window: "1 hour" } as const
const FAR = "2100-01-01T00:00:00Z"

let lastId = 0

/** Adds one job for each key. */
const addEach = (keys: ReadonlyArray<Tuple.Element | undefined>, options?: Jobs.AddOptions) =>
  inBatches(keys, (concurrencyKey) => Mail.add(++lastId, null, { ...options, concurrencyKey }))

const add = (key: Tuple.Element | undefined, count = 1, options?: Jobs.AddOptions) =>
  addEach(Array.from({ length: count }, () => key), options)

const listAll = Effect.fnUntraced(function*(options: KeyListOptions = {}) {
  const rows: Array<KeyRow> = []
  let cursor: string | undefined
  do {
    const page: Admin.Page<KeyRow> = yield* transact(Admin.jobs.keys("mail", { ...options, cursor }))
    assert.isAtMost(page.items.length, options.limit ?? 100)
    rows.push(...page.items)
    cursor = page.cursor
  } while (cursor !== undefined)
  return rows
})

const formatCount = ({ count, isAtLeast }: Count) => `${count}${isAtLeast ? "+" : ""}`

/** Describes each key as "key due/delayed/running reason". */
const summary = (options?: KeyListOptions) =>
  Effect.map(
    listAll(options),
    (rows) =>
      rows.map(({ concurrencyKey, delayed, reason, running, due }) =>
        `${concurrencyKey?.text ?? "-"} ${formatCount(due)}/${formatCount(delayed)}/${running} ${reason?.kind ?? "-"}`
      )
  )

const setLimits = (changes: LimitChanges) => transact(Admin.jobs.setLimits("mail", changes))

const accept = Mail.accept({ timeout: 0 })
const acceptAll = Effect.repeat(accept, { until: Option.isNone })

const problems = Effect.map(Admin.tenants.problems({ olderThan: 0 }), ({ items }) => items)

storeSuite((store, backend) => {
  const test = makeTests(backend, "keys")

  describe(`${store}: concurrency keys in the admin tools`, () => {
    test(
      "each key is listed with its jobs and with the reason why they wait",
      Effect.gen(function*() {
        yield* Effect.all([add("full", 5), add("rated", 3), add("paused"), add("busy"), add(undefined)])
        yield* add("later", 2, { delay: "1 day" })
        yield* setLimits({ concurrencyKey: "rated", rateLimit: HOURLY })
        yield* setLimits({ concurrencyKey: "paused", pausedUntil: FAR })
        yield* setLimits({ concurrencyKey: "idle", maxRunning: 7 })
        assert.includeMembers(yield* summary(), [`"full" 5/0/0 noWorker`, `"paused" 1/0/0 paused`])
        yield* acceptAll
        yield* add(undefined, 2)
        assert.deepStrictEqual(yield* summary(), [
          "- 2/0/1 slot",
          `"busy" 0/0/1 -`,
          `"full" 3/0/2 maxRunning`,
          `"idle" 0/0/0 -`,
          `"later" 0/2/0 delay`,
          `"paused" 1/0/0 paused`,
          `"rated" 2/0/1 rateLimit`
        ])
        const [paused] = yield* listAll({ concurrencyKey: "paused" })
        assert.strictEqual(paused!.reason!.until!.epochMilliseconds, Date.parse(FAR))
        assert.strictEqual(paused!.limits.text, `paused until ${FAR}`)
        assert.deepStrictEqual(yield* summary({ concurrencyKey: "unknown" }), [`"unknown" 0/0/0 -`])

        yield* setLimits({ maxRunning: 5 })
        assert.include(yield* summary(), "- 2/0/1 typeMaxRunning")
        yield* Effect.andThen(setLimits({ maxRunning: null, rateLimit: HOURLY }), accept)
        assert.include(yield* summary(), "- 1/0/2 typeRateLimit")
        yield* transact(Mail.pause)
        assert.include(yield* summary(), `"full" 3/0/2 typePaused`)
      })
    )

    test(
      "pages of any size list keys of every kind once, and each printed key selects its row",
      Effect.gen(function*() {
        const keys = [null, new Uint8Array([0]), "", "a", "a\0", [], [null], ["a"], ["a", 1], -1, 7, 0.5, true]
        yield* addEach([undefined, ...keys])
        const all = yield* listAll()
        assert.lengthOf(all, keys.length + 1)
        for (const limit of [1, 2, 5]) assert.deepStrictEqual(yield* listAll({ limit }), all)
        const send = yield* dashboard(() => true)
        for (const [index, { concurrencyKey }] of all.slice(1).entries()) {
          const body = { type: "mail", concurrencyKey: concurrencyKey!.text, maxRunning: index + 1 }
          assert.strictEqual((yield* send({ operation: "jobs.setLimits", ...body })).status, 200)
        }
        const limits = yield* transact(Effect.forEach(keys, (key) => Mail.getLimits(key)))
        assert.deepStrictEqual(limits.map(({ maxRunning }) => maxRunning), keys.map((_, index) => index + 1))
        assert.isUndefined((yield* transact(Mail.getLimits())).maxRunning)
      })
    )

    test.slow(
      "large backlogs are found among thousands of keys, and no key is read far beyond 1,000 jobs",
      Effect.gen(function*() {
        yield* addEach(Array.from({ length: 2_400 }, (_, index) => index))
        yield* Effect.all([add(500, 999), add(501, 600), Effect.replicateEffect(add(1_700, 1_000), 5)])
        yield* Effect.all([add("hidden", 1_001, { delay: "1 day", priority: 5 }), add("hidden", 1, { delay: 1 })])
        const large = ["500 1000/0/0 noWorker", "501 601/0/0 noWorker", "1700 1000+/0/0 noWorker"]
        assert.deepStrictEqual(yield* summary({ minDue: 2 }), large)
        assert.lengthOf(yield* listAll({ limit: 1_000 }), 2_401)
        yield* until(summary({ concurrencyKey: "hidden" }), ([row]) => row === `"hidden" 1+/1000+/0 noWorker`)

        let rows = 0
        const counting = yield* aroundCommits((commit) => commit, (count) => rows += count)
        const tenant = yield* Effect.provideService(otherTenantLayer, Backend.Backend, counting)
        rows = 0
        yield* Effect.provide(listAll({ concurrencyKey: 1_700 }), tenant)
        assert.isTrue(rows > 1_000 && rows < 1_100, `${rows} rows`)
      })
    )

    test(
      "a limit of an operator reaches a held backlog, stays until it is cleared, and shows with its type",
      Effect.gen(function*() {
        yield* Effect.andThen(add("acme", 9), acceptAll)
        const stored = yield* setLimits({ concurrencyKey: "acme", maxRunning: 5 })
        assert.strictEqual(stored.text, "5 at a time")
        yield* acceptAll
        assert.deepStrictEqual(yield* summary(), [`"acme" 4/0/5 maxRunning`])
        yield* setLimits({ concurrencyKey: "acme", rateLimit: HOURLY })
        yield* setLimits({ concurrencyKey: "acme", maxRunning: null })
        const limits = yield* transact(Admin.jobs.getLimits("mail", { concurrencyKey: "acme" }))
        assert.deepInclude(limits, { maxRunning: undefined, rateLimit: { limit: 1, windowMillis: 3_600_000 } })

        yield* Effect.all([setLimits({ maxRunning: 3 }), add(undefined)])
        assert.strictEqual((yield* transact(Admin.jobs.types())).items[0]!.limits?.maxRunning, 3)
        assert.match((yield* problems)[0]!.remedy, /has overridden the definition's limits: 3 at a time/)
      })
    )

    test(
      "invalid limits fail with an error that names the option, and change nothing",
      Effect.gen(function*() {
        yield* add("acme")
        for (
          const [changes, option] of [
            [{ maxRunning: 0 }, "maxRunning"],
            [{ maxRunning: "5" }, "maxRunning"],
            [{ maxRunning: 1, rateLimit: { limit: 1, window: "2 years" } }, "rateLimit"],
            [{ maxRunning: 1, pausedUntil: FAR }, "pausedUntil"],
            [{ concurrencyKey: "acme", maxRunning: 1, pausedUntil: "soon" }, "pausedUntil"],
            [{ concurrencyKey: "acme", maxRunning: 1, pausedUntil: "1969-12-31T23:59:00Z" }, "pausedUntil"],
            [{ concurrencyKey: undefined, maxRunning: 1 }, "concurrencyKey"],
            [{ concurrencyKey: {}, maxRunning: 1 }, "concurrencyKey"],
            [{ key: "acme", maxRunning: 1 }, "key"],
            [{ concurrencyKey: "acme" }, "options"]
          ] as const
        ) {
          const error = yield* transact(Effect.flip(Admin.jobs.setLimits("mail", changes as never)))
          assert.deepInclude(error, { _tag: "InvalidOption", option })
        }
        const unknown = yield* transact(Effect.flip(Admin.jobs.setLimits("mial", { maxRunning: 1 })))
        assert.deepInclude(unknown, { _tag: "NameNotFound", suggestions: [`"mail"`] })
        assert.strictEqual((yield* transact(Admin.jobs.getLimits("mail"))).text, "")
        assert.strictEqual((yield* listAll())[0]!.limits.text, "")
      })
    )

    virtualOnly(test)(
      "a held backlog is no problem, but becomes one if its hold ends and no worker is left",
      Effect.gen(function*() {
        yield* add("acme", 3)
        yield* setLimits({ concurrencyKey: "acme", rateLimit: { limit: 1, window: "10 seconds" } })
        yield* transact(Mail.finish(Option.getOrThrow(yield* accept)))
        yield* acceptAll
        assert.deepStrictEqual(yield* problems, [])
        yield* Effect.sleep("11 seconds")
        assert.deepStrictEqual((yield* problems).map(({ _tag }) => _tag), ["noWorker"])
        assert.deepStrictEqual(yield* summary(), [`"acme" 2/0/0 noWorker`])
      })
    )
  })
})
