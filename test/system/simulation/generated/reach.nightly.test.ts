/** Checks that generated runs use every feature, deployment, operator command and fault, and not only plan them. */
import { assert, it } from "@effect/vitest"
import { Effect, Logger } from "effect"
import { afterEach, vi } from "vitest"
import { SeededRandom } from "../../../../src/internal/backend/memory/simulation/random.ts"
import * as Simulation from "../../../../src/testing/Simulation.ts"
import { type Entry, type Handled, isDeathNotice, type Run } from "./journal.ts"
import type { Feature } from "./plan.ts"
import { FAULTS, program } from "./program.ts"

/** The first seeds suffice, unless a change of the library has shifted their schedules. */
const SEEDS = [3127, 3011, 3122, 3132, 3139, ...Array.from({ length: 200 }, (_, index) => index + 1)]

type Goal = (outcome: { readonly run: Run; readonly journal: ReadonlyArray<Entry> }) => boolean
type EntryOf<Kind> = Entry & { readonly kind: Kind }

const handles = (test: (entry: Handled) => boolean): Goal => ({ journal }) =>
  journal.some((entry) => entry.kind === "handled" && test(entry))

const records = (kind: Entry["kind"]): Goal => ({ journal }) => journal.some((entry) => entry.kind === kind)

const isSameId = (a: Entry, b: Entry) => "id" in a && "id" in b && a.id === b.id

/** The journal has an entry of the first kind, and later a related one of the second kind. */
const leadsTo =
  <A extends Entry["kind"], B extends Entry["kind"]>(
    first: A,
    second: B,
    isRelated: (a: EntryOf<A>, b: EntryOf<B>) => boolean = isSameId
  ): Goal =>
  ({ journal }) =>
    journal.some((a, at) =>
      a.kind === first &&
      journal.slice(at + 1).some((b) => b.kind === second && isRelated(a as EntryOf<A>, b as EntryOf<B>))
    )

const FEATURES: Record<Feature, Goal> = {
  "timers": leadsTo("timer set", "handled"),
  "idempotency keys": ({ run }) => [...run.sent.values()].some(({ replies }) => replies.length > 1),
  "indexes": ({ journal }) => journal.some((entry) => entry.kind === "found" && entry.keys.length > 0),
  "events": records("projected"),
  "history": ({ run }) => run.reached.has("history"),
  "durable actions": records("action ran"),
  "continuations": leadsTo("job finished", "handled"),
  "callTx": handles(({ via }) => via === "callTx"),
  "locks": handles(({ via }) => via === "lock"),
  "jobs": records("job finished"),
  "workflows": records("workflow ended"),
  "subscriptions": ({ run }) => run.states.some((states) => states.length > 2)
}

const GOALS: Record<string, Goal> = {
  ...FEATURES,
  "a state stays in its header": ({ run }) => run.reached.has("packed state"),
  "a state outgrows its header": ({ run }) => run.reached.has("split state"),
  "a timer is packed": ({ run }) => run.reached.has("packed agenda"),
  "a timer has rows of its own": ({ run }) => run.reached.has("split agenda"),
  "a lock ends without an outcome": leadsTo("locked", "locked"),
  "dead work sends a continuation": handles(({ id }) => isDeathNotice(id)),
  "a unique index refuses a key": ({ run }) => run.reached.has("UniqueViolation"),
  "a host handles a message": handles(({ role, via }) => role === "host" && via === "queue"),
  "a guest handles a message": handles(({ role, via }) => role === "guest" && via === "queue"),
  "the new version migrates a state": leadsTo(
    "handled",
    "handled",
    (a, b) => a.version < b.version && b.state.ids.at(-1) === a.id
  ),
  "the old version runs beside the new one": leadsTo("handled", "handled", (a, b) => a.version > b.version),
  "a purge deletes a server": records("projected deletion"),
  "a requeued message is handled": leadsTo("requeue message", "handled"),
  "a requeued job finishes": leadsTo("requeue job", "job finished"),
  "a requeued action runs": leadsTo("requeue action", "action ran"),
  "a projection continues after a skip": leadsTo("skip event", "projected", (a, b) => a.definition === b.definition),
  "a message is removed": records("remove message"),
  "a message is dead-lettered": leadsTo("dead-letter message", "requeue message"),
  "a retried message is handled": leadsTo("retry message", "handled"),
  "a retried workflow ends": leadsTo("retry workflow", "workflow ended"),
  "a restore loses an acknowledged message": ({ journal, run }) =>
    [...run.sent.keys()].some((id) =>
      run.reached.has(`${id} may be undone`) && !journal.some((entry) => "id" in entry && entry.id === id)
    ) && run.epochs.every((epoch) => epoch === 0)
}

/** Returns the scenario's faults, and reports each that is injected. The simulator reads a rate just before it draws. */
const observeFaults = (onFault: (name: string) => void): Simulation.Faults => {
  let drawn: string | undefined
  const { chance } = SeededRandom.prototype
  vi.spyOn(SeededRandom.prototype, "chance").mockImplementation(function(this: SeededRandom, rate) {
    const isHit = chance.call(this, rate)
    if (isHit && drawn !== undefined) onFault(drawn)
    drawn = undefined
    return isHit
  })
  return new Proxy(FAULTS, {
    get: (faults, name: keyof Simulation.Faults) => {
      if (!name.endsWith("Millis")) drawn = name
      else if (faults[name]) onFault(name)
      return faults[name]
    }
  })
}

afterEach(() => void vi.restoreAllMocks())

it.live("generated runs reach every feature, deployment, operator command and fault", () =>
  Effect.gen(function*() {
    const missing = new Set([...Object.keys({ ...GOALS, ...Simulation.allFaults }), "latencyMillis"])
    const faults = observeFaults((name) => missing.delete(name))
    for (const seed of SEEDS) {
      const { value } = yield* Simulation.run({ seed, faults }, program)
      assert.deepStrictEqual(value.run.problems, [], `seed ${seed}`)
      for (const name of missing) if (GOALS[name]?.(value)) missing.delete(name)
      if (missing.size === 0) return
      // The spy keeps the arguments of every call.
      vi.clearAllMocks()
    }
    assert.fail(`no run has reached: ${[...missing].join("; ")}`)
  }).pipe(Effect.provide(Logger.layer([]))))
