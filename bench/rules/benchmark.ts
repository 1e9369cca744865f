/** Each adaptive rule on and off in the simulator, under the load that it exists for (`docs/decisions/0077-fast-paths.md`). */
import { execFileSync } from "node:child_process"
import { join } from "node:path"
import { parseArgs } from "node:util"
import { describeFigures, type Figures } from "../scale/measure.ts"
import { parseCount } from "../support/commandLine.ts"
import { describeCommit } from "../support/run.ts"
import type { Settings } from "./child.ts"

/** The replacements in `file` switch the rule off. */
const rule = (load: Settings["load"], file: string, replacements: Record<string, string>) => ({
  load,
  patch: { file, replacements }
})

const COMMON_LIST = "store/transaction/contention/commonList.ts"
const RESERVATION = "store/transaction/contention/reservation.ts"
const CLAIM_HISTORY = "jobs/maintenance/claimHistory.ts"
const SELECTION = "jobs/claim/selection.ts"
const READ_HINT = "server/storage/state/readHint.ts"

export const RULES: Record<string, ReturnType<typeof rule>> = {
  commonList: rule("TPC-B, ten branches", COMMON_LIST, { "contended === undefined": "true" }),
  passing: rule("beside a long transfer and its waiters", RESERVATION, { "id === COMMON &&": "false &&" }),
  median: rule("beside scattered long transfers", COMMON_LIST, { "> SLOW_FIRST_FACTOR": "> Infinity" }),
  fixedTimes: rule("bursts beside long transfers", RESERVATION, { "isSlow(elapsedMillis, isMember)": "false" }),
  leaving: rule("beside a backoff", RESERVATION, { "> SLOW_MILLIS": "> Infinity" }),
  isolation: rule("beside conflicting transfers", RESERVATION, {
    "this.#isolate(Infinity)": "this.#leaveCommonList()"
  }),
  busy: rule("TPC-B, one branch", RESERVATION, { "tx.timeMillis < list.busyMillis": "false" }),
  delay: rule("transfers, saturated", RESERVATION, { "+ random *": "+ 0 *" }),
  spread: rule("backlog of jobs", CLAIM_HISTORY, { "this.hasLost ?": "false ?" }),
  removals: rule("keyed jobs as they arrive", CLAIM_HISTORY, { "this.removals / 4": "this.removals" }),
  standbys: rule("trickle of jobs", "jobs/claim/claimBackoff.ts", { "=== MAX_DELAY_MILLIS": "=== Infinity" }),
  roundRobin: rule("jobs of a key with a stuck job", SELECTION, { "this.#roundRobinSlots > 0": "false" }),
  roundRobinLimit: rule("fast jobs beside slow keys", SELECTION, { "this.#roundRobinSlots > 0": "true" }),
  groups: rule("durable actions", "jobs/worker/completer.ts", { "this.#groupedBatches === 0": "true" }),
  hintAlways: rule("reads of small states", READ_HINT, { "!== 0": "!== -1" }),
  hintNever: rule("reads of large states", READ_HINT, { "!== 0": "=== -1" }),
  hostSlots: rule("jobs beside a backlog of casts", "server/hosting/runQueue.ts", {
    "this.#hasRoom(workClass)": "true"
  }),
  guestBackoff: rule("calls with an action", "server/hosting/attemptBackoff.ts", { "this.#skippedCalls > 0": "false" }),
  lockingLimit: rule("stream of locking calls", "server/extensions/admission/serverLine.ts", { "locks ?": "false ?" }),
  cleanupDelay: rule("jobs beside expired jobs", "base/scheduling/scheduler.ts", {
    "this.#updateCleanupDelay() === 0": "true"
  })
}

export const RULES_HELP = `npm run bench -- rules [options]

Options:
  --case LIST       Measures only these rules, separated by commas: ${Object.keys(RULES).join(", ")}
  --seeds N         Each figure is the mean of the seeds from 1 to N. Default: 3
  --publish         Stores the results in bench/results, and renews the table in the decision`

const OPTIONS = {
  case: { type: "string" },
  seeds: { type: "string", default: "3" },
  publish: { type: "boolean", default: false }
} as const

/** Throws if `args` are invalid. */
export const parseRules = (args: Array<string>) => {
  const { values } = parseArgs({ args, options: OPTIONS })
  const ids = values.case?.split(",") ?? Object.keys(RULES)
  const unknown = ids.find((id) => !Object.hasOwn(RULES, id))
  if (unknown !== undefined) throw new Error(`There is no rule "${unknown}"`)
  return { ids, seeds: parseCount("seeds", values.seeds), shouldPublish: values.publish }
}

/** The means over the seeds. If no operation has finished, the rate is 0 and the other figures are `null`. */
export interface RuleRun {
  readonly commit: string
  readonly seeds: number
  readonly on: Figures
  readonly off: Figures
}

/** A process loads the library only once, so each patch needs its own. */
const simulate = (label: string, settings: Settings): Figures => {
  const output = execFileSync(process.execPath, [join(import.meta.dirname, "child.ts"), JSON.stringify(settings)])
  const figures: Figures = JSON.parse(String(output))
  console.log(`  ${label.padEnd(5)}${figures.rate === 0 ? "no operation finished" : describeFigures(figures)}`)
  return figures
}

export const runRule = (id: string, seeds: number): RuleRun => {
  const { load, patch } = RULES[id]!
  console.log(`${id}: ${load}`)
  return {
    commit: describeCommit(),
    seeds,
    on: simulate("on:", { load, patches: [], seeds }),
    off: simulate("off:", { load, patches: [patch], seeds })
  }
}
