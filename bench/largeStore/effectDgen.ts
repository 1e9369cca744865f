/** The process that builds the stores of `benchmark.ts`, and runs the application on them. */
import { Array, Effect, Layer } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { randomUUID } from "node:crypto"
import { setTimeout as sleep } from "node:timers/promises"
import { startApplication } from "../support/library.ts"
import { Account, application, MAIL, Mail, Mails, seen } from "./application.ts"
import type { Backlog, CatchUp, Retention, Settings, SteadyKind } from "./benchmark.ts"
import { measureSteadyState } from "./steadyState.ts"
import { type Kind, KINDS, Store, until } from "./stores.ts"

const TIMER_MILLIS = 100

/** The rate of jobs is measured until this many have run, or for this time. */
const DUE_JOBS = 6_000
const MAX_JOB_MILLIS = 3_000

/** The rate of the removal is measured for at least this time. */
const IDLE_SECONDS = 3

const secondsSince = (millis: number) => (performance.now() - millis) / 1_000

/** Starts the application with due jobs, and returns how many of them run in a second. */
const runDueJobs = async ({ url }: Store): Promise<{ readonly jobs: number; readonly rate: number }> => {
  const sender = await startApplication(url, Layer.empty)
  const add = Effect.suspend(() => Mails.addAll(Array.makeBy(1_000, () => ({ id: randomUUID(), data: MAIL }))))
  for (let added = 0; added < DUE_JOBS; added += 1_000) await sender.runPromise(Tenant.transact(add))
  await sender.dispose()
  seen.jobs = 0
  const startMillis = performance.now()
  const runtime = await startApplication(url, application)
  await until(() => seen.jobs >= DUE_JOBS || performance.now() > startMillis + MAX_JOB_MILLIS)
  const rate = seen.jobs / secondsSince(startMillis)
  await runtime.dispose()
  return { jobs: seen.jobs, rate }
}

/** Starts the application and sets a timer. Stops it when the timer and the crashed worker's job have run. */
const runIdle = async ({ url }: Store) => {
  seen.marks.clear()
  const startMillis = performance.now()
  const runtime = await startApplication(url, application)
  const account = await runtime.runPromise(Account.client({ tuid: ["new"] }))
  const dueMillis = performance.now() + TIMER_MILLIS
  await runtime.runPromise(account.castLater("Remind", undefined, { delay: TIMER_MILLIS }))
  await until(() => seen.marks.size === 2 && secondsSince(startMillis) > IDLE_SECONDS)
  await runtime.dispose()
  return {
    seconds: secondsSince(startMillis),
    timerMillis: seen.marks.get("timer")! - dueMillis,
    rescueMillis: seen.marks.get("crashed")! - startMillis
  }
}

const RETENTION_SECONDS = 10

/** A cleaner runs in each quarter of the lease timeout, so the stored jobs are observed for longer than that. */
const PERIOD_SECONDS = 10

/**
 * Adds and runs jobs one by one, as the benchmark of jobs does, and at most `maxRate` in a second. Returns the figures of
 * each period after the first, in which nothing has expired.
 */
const runJobs = async ({ url }: Store, retention: number, periods: number, maxRate = Infinity) => {
  const type = Jobs.make("mails", { data: Mail, retention: { finished: 1_000 * retention } })
  const total = { added: 0, handled: 0, isDone: false }
  const worker = type.layerWorker(() => Effect.sync(() => void total.handled++), { concurrency: 16 })
  const runtime = await startApplication(url, worker)
  const startMillis = performance.now()
  const producers = Array.makeBy(16, async () => {
    while (!total.isDone) {
      if (total.added > total.handled + 500 || total.added > maxRate * secondsSince(startMillis)) await sleep(2)
      else await runtime.runPromise(Tenant.transact(type.add(total.added++, MAIL)))
    }
  })
  const samples = []
  for (let second = 1; second <= periods * PERIOD_SECONDS; second++) {
    await sleep(startMillis + 1_000 * second - performance.now())
    const { finished } = await runtime.runPromise(Tenant.transact(type.counts))
    samples.push({ handled: total.handled, finished, seconds: secondsSince(startMillis) })
  }
  total.isDone = true
  await Promise.all(producers)
  await runtime.dispose()
  const [first, last] = [samples[PERIOD_SECONDS - 1]!, samples.at(-1)!]
  return {
    rate: (last.handled - first.handled) / (last.seconds - first.seconds),
    mostStored: Array.chunksOf(samples, PERIOD_SECONDS).slice(1).map((period) =>
      Math.max(...period.map(({ finished }) => finished))
    )
  }
}

export const start = ({ folder, isSqlite, url }: Settings & { readonly url: string }) => {
  const empty = () => Store.empty(folder, isSqlite ? undefined : url)
  const answer = <A>(figures: A) => ({ completed: 0, failures: 0, figures })
  return {
    usualRate: async () => {
      using store = await empty()
      return answer((await runDueJobs(store)).rate)
    },
    catchUp: async ({ count, kind, usualRate }: Backlog & { readonly usualRate: number }) => {
      using store = await empty()
      await store.fill(folder, kind, count)
      const { table } = KINDS[kind]
      const before = await store.count(table)
      if (before !== count) throw new Error(`The store has ${before} ${kind} instead of ${count}`)
      const { rescueMillis, seconds, timerMillis } = await runIdle(store)
      const removalRate = (count - await store.count(table)) / seconds
      const { jobs, rate } = await runDueJobs(store)
      const left = Math.max(0, await store.count(table) - (table === KINDS.jobs.table ? jobs + 1 : 0))
      return answer<CatchUp>({ kind, count, usualRate, rate, timerMillis, rescueMillis, removalRate, left })
    },
    diskBytes: async ({ count, kind }: { readonly kind: Kind; readonly count: number }) => {
      using store = await empty()
      await (await startApplication(store.url, Layer.empty)).dispose()
      const before = await store.bytes()
      await store.fill(folder, kind, count)
      return answer((await store.bytes() - before) / count)
    },
    steadyState: async ({ kind }: { readonly kind: SteadyKind }) => answer(await measureSteadyState(kind, empty)),
    retention: async ({ maxRate, periods, removes }: { periods: number; removes: boolean; maxRate?: number }) => {
      using store = await empty()
      return answer<Retention>(await runJobs(store, removes ? RETENTION_SECONDS : Infinity, periods, maxRate))
    }
  }
}
