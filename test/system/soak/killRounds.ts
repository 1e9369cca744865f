/**
 * Runs the soak test on SQLite for a given time. Every few hundred milliseconds, a process is killed with SIGKILL or
 * frozen. Each round uses a new file, which is checked at the end of the round.
 */
import { Effect, Logger } from "effect"
import * as fs from "node:fs"
import * as path from "node:path"
import { type Report, soak } from "./soak.ts"

/**
 * Duration of a round, in milliseconds. In a longer round, reading the grown state would take longer than a process
 * lives.
 */
const ROUND_MILLIS = 20_000

const CHECKED = "acknowledged messages were applied once, in sending order, and match their replies; " +
  "no rejected message was applied; actions ran at most once; the queue is empty and unlocked; " +
  "no key is left over; the total balance is unchanged; account messages were applied once; " +
  "tickets are unique; the counts of external processes are stored"

/** Prints its progress and totals, and returns the violated invariants. */
export const runKillRounds = async (values: { seconds: string; seed: string; folder: string }) => {
  const rounds = Math.max(1, Math.round(Number(values.seconds) * 1_000 / ROUND_MILLIS))
  const millis = Number(values.seconds) * 1_000 / rounds
  const totals = {
    kills: 0,
    stops: 0,
    processCount: 0,
    acknowledged: 0,
    applied: 0,
    actions: 0,
    fragile: 0,
    tickets: 0
  }
  const started = performance.now()

  const show = (round: number, { acknowledged, kills }: { readonly kills: number; readonly acknowledged: number }) => {
    const seconds = ((performance.now() - started) / 1_000).toFixed(0)
    process.stderr.write(
      `\r${seconds} s of ${values.seconds}, round ${round + 1} of ${rounds}: ` +
        `${totals.kills + kills} kills, ${totals.acknowledged + acknowledged} messages acknowledged `
    )
  }

  const problems: Array<string> = []
  console.log(`seed ${values.seed}`)
  for (let round = 0; round < rounds && problems.length === 0; round++) {
    const folder = fs.mkdtempSync(path.join(values.folder, "effect-dgen-soak-"))
    const store = path.join(folder, "soak.db")
    const run = soak({
      store,
      folder,
      millis,
      seed: Number(values.seed) + round,
      progress: (progress) => process.stderr.isTTY && show(round, progress)
    })
    const report: Report = await Effect.runPromise(Effect.provide(run, Logger.layer([])))
    for (const name of Object.keys(totals) as Array<keyof typeof totals>) totals[name] += report[name]
    show(round, { kills: 0, acknowledged: 0 })
    problems.push(...report.problems)
    if (report.problems.length === 0) fs.rmSync(folder, { recursive: true })
    else console.log(`\nthe database file was not deleted: ${store}`)
  }

  const { acknowledged, actions, applied, fragile, kills, processCount, stops, tickets } = totals
  console.log(
    `\n${processCount} processes, ${kills} kills, ${stops} freezes; ${acknowledged} messages ` +
      `acknowledged, ${applied} applied, ${actions} actions reported; ${fragile} messages to accounts, ${tickets} tickets`
  )
  if (problems.length === 0) console.log(`All checks passed: ${CHECKED}.`)
  return problems
}
