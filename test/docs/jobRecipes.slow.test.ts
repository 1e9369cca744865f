/** Runs the recipes of docs/how-to/imports.md and the limit of docs/how-to/job-recipes.md, with faults. */
import { assert } from "@effect/vitest"
import { Array, Clock, DateTime, Duration, Effect, Layer, Logger } from "effect"
import { Admin, type Jobs, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { itVirtual } from "../support/itVirtual.ts"
import { until } from "../support/until.ts"
import { markdownBlocks } from "./documents.ts"
import { importCode } from "./importCode.ts"

const { transact } = Tenant

/** Returns the blocks of a page that have `name` in their info string, each without the program that runs it. */
const codeOf = (page: string, name: string) =>
  markdownBlocks(page).filter(({ info, language }) => language === "ts" && info.endsWith(name))
    .map(({ code }) => code.split("const program")[0]).join("\n")

const IMPORTS = `${codeOf("docs/how-to/imports.md", "imports")}
  export { crm, database, extendPause, Files, RateLimited, requestSync, Syncs, SyncWorker }`

const recipe = await importCode("imports", IMPORTS)
const withDefaultRetry = await importCode("imports-default", IMPORTS.replace(/retry: .*/, ""))
const cap = await importCode(
  "job-cap",
  `${codeOf("docs/how-to/job-recipes.md", "jobCap")}\nexport { Exports, Quota, QuotaHost }`
)

const test = (title: string, body: () => Effect.gen.Return<void, unknown, any>) =>
  itVirtual(title, () => {
    const program = Effect.scoped(Effect.gen(body)) as Effect.Effect<void, unknown, Tenant.Tenant>
    return Effect.provide(program, Layer.merge(DgenTest.layer(), Logger.layer([])))
  }, "600 minutes")

/** Replaces the provider with one that has `pages`, and refuses the first request for every fiftieth. */
const startImport = Effect.fnUntraced(function*(code: any, pages: number, seconds: number) {
  const provider = {
    pages,
    saved: [] as Array<number>,
    refused: new Set<number>(),
    onPage: (_cursor: number) => Effect.void
  }
  code.crm.changes = (_customer: string, cursor: number) =>
    Effect.suspend(() => {
      if (cursor % 50 === 49 && !provider.refused.has(cursor)) {
        provider.refused.add(cursor)
        return Effect.fail(new code.RateLimited({ seconds }))
      }
      const next = Math.min(cursor + 1, provider.pages)
      const page = { contacts: next > cursor ? [cursor] : [], next, hasMore: next < provider.pages }
      return Effect.as(provider.onPage(cursor), page)
    })
  code.database.upsert = (contacts: Array<number>) => Effect.sync(() => provider.saved.push(...contacts))
  const stack: Layer.Layer<never> = code.SyncWorker
  yield* Layer.build(stack)
  const webhook: Effect.Effect<void> = code.requestSync("acme")
  const syncs: Jobs.JobType<unknown> = code.Syncs
  const minutesToEnd = Effect.map(
    Effect.timed(Effect.andThen(webhook, syncs.awaitEnd("acme"))),
    ([duration]) => Duration.toMinutes(duration)
  )
  return { provider, webhook, minutesToEnd }
})

test("an import of 2,000 pages with a 429 at every fiftieth takes 40 minutes, and saves each page once", function*() {
  const { minutesToEnd, provider } = yield* startImport(recipe, 2_000, 60)
  assert.closeTo(yield* minutesToEnd, 40, 1)
  assert.deepStrictEqual(provider.saved, Array.range(0, 1_999))
})

test("an import waits for only an hour if Retry-After is a time since 1970", function*() {
  const { minutesToEnd } = yield* startImport(recipe, 60, 1_900_000_000)
  assert.closeTo(yield* minutesToEnd, 60, 1)
})

test("the default retry makes 40 refusals cost hours, and an import that advances is no problem meanwhile", function*() {
  const { minutesToEnd } = yield* startImport(withDefaultRetry, 2_000, 60)
  const problems = Effect.delay(Admin.tenants.problems(), "90 minutes")
  const [minutes, { items }] = yield* Effect.all([minutesToEnd, problems], { concurrency: 2 })
  assert.isAbove(minutes, 120)
  assert.deepStrictEqual(items, [])
})

test("a webhook during an attempt, during a retry or after the end loses no change and repeats no page", function*() {
  // The 429 has no Retry-After header.
  const { minutesToEnd, provider, webhook } = yield* startImport(recipe, 60, NaN)
  const announce = Effect.andThen(Effect.sync(() => provider.pages++), webhook)
  // Page 60 is the last one when it is read, so only another run finds the change that it announces.
  provider.onPage = (cursor) => cursor === 60 ? announce : Effect.void
  yield* Effect.all([minutesToEnd, Effect.delay(announce, "5 seconds")], { concurrency: 2 })
  assert.deepStrictEqual(provider.saved, Array.range(0, 61))
  provider.pages++
  yield* minutesToEnd
  assert.deepStrictEqual(provider.saved, Array.range(0, 62))
})

test("a 429 extends a shorter pause, keeps a longer one, and pauses for a bounded time whatever its header says", function*() {
  const files: Jobs.JobType<unknown> = recipe.Files
  const secondsAfter = Effect.fnUntraced(function*(customer: string, seconds: number) {
    yield* recipe.extendPause(customer, { seconds }) as Effect.Effect<void>
    const { pausedUntil } = yield* transact(files.getLimits(customer))
    return Math.round((DateTime.toEpochMillis(pausedUntil!) - (yield* Clock.currentTimeMillis)) / 1_000)
  })
  assert.deepStrictEqual(yield* Effect.forEach([30, 120, 10], (seconds) => secondsAfter("acme", seconds)), [
    30,
    120,
    120
  ])
  const odd = yield* Effect.forEach([NaN, 0, -5, Infinity], (seconds) => secondsAfter(String(seconds), seconds))
  assert.deepStrictEqual(odd, [60, 60, 60, 3_600])
})

test("the limit accepts five of thirty requests, and one more after a job has ended", function*() {
  yield* Layer.build(cap.QuotaHost as Layer.Layer<never>)
  const quota = yield* cap.Quota.client({ tuid: ["acme"] }) as Effect.Effect<any>
  const accepted = Effect.map(
    Effect.replicateEffect(quota.call("Request", "2030-01") as Effect.Effect<boolean>, 30, { concurrency: 30 }),
    (answers) => answers.filter(Boolean).length
  )
  assert.strictEqual(yield* accepted, 5)
  const exports: Jobs.JobType<string> = cap.Exports
  yield* transact(Effect.flatMap(exports.list(), ({ items }) => exports.remove(items[0]!.id)))
  yield* until(quota.state as Effect.Effect<Array<string>>, (open) => open.length === 4)
  assert.strictEqual(yield* accepted, 1)
})
