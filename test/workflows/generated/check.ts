/** Compares what the outside world saw of a run with the outcomes of the model. */
import { type Outcome, outcomesOf } from "./model.ts"
import { CHANGED, childOf, isInBranch, leavesOf, type Node, nodesOf, type Program, RENAMED } from "./program.ts"
import type { Entry, Observation, Scenario } from "./run.ts"

const cache = new WeakMap<Program, ReadonlyArray<Outcome>>()
const slowOutcomesOf = (program: Program) =>
  cache.get(program) ?? cache.set(program, outcomesOf(program, false)).get(program)!

const namesOf = (journal: ReadonlyArray<Entry>, ...kinds: Array<Entry["is"]>) =>
  journal.filter(({ is }) => kinds.includes(is)).map(({ name }) => name)

/** Returns whether a journal shows this outcome. Entries for which `isExcused` holds need not belong to it. */
const shows = (outcome: Outcome, journal: ReadonlyArray<Entry>, isExcused: (entry: Entry) => boolean) => {
  const [required, counted] = [[...outcome.ended, ...outcome.undone], journal.filter((entry) => !isExcused(entry))]
  const ended = namesOf(journal, "end", "commit")
  const undone = [...new Set(namesOf(counted, "begin", "commit"))].filter((name) => name.startsWith("undo "))
  return required.every((name) => ended.includes(name)) &&
    namesOf(counted, "commit").every((name) => required.includes(name)) &&
    namesOf(counted, "begin").every((name) => outcome.begun.includes(name) || outcome.undone.includes(name)) &&
    String(undone) === String(outcome.undone.filter((name) => undone.includes(name)))
}

const findRepeated = ({ fault }: Scenario, journal: ReadonlyArray<Entry>) => {
  const lostRuns = fault === undefined ? 0 : fault.kind === "outage before" ? 2 : 1
  return journal.flatMap(({ is, name, process }) => {
    const times = namesOf(journal, is).filter((other) => other === name).length
    const limit = is === "commit" || process === 0 ? 1 : is === "run" ? Infinity : 1 + lostRuns
    return times > limit ? [`${name} has ${times} entries of the kind "${is}"`] : []
  })
}

/** An activity that has ended or was cancelled must not begin again once a step that follows it has begun. */
const findLate = (root: Node, journal: ReadonlyArray<Entry>) =>
  nodesOf(root).flatMap((node) => {
    if (!("parts" in node) || node.kind === "all" || node.kind.startsWith("fork")) return []
    const half = node.parts.length / 2
    const isIn = (parts: ReadonlyArray<Node>) => {
      const names = new Set(parts.flatMap(leavesOf).map(({ name }) => name))
      return ({ name, process }: Entry) => process > 0 && names.has(name.replace(/#\d$/, ""))
    }
    const [isEarlier, isLater] = [isIn(node.parts.slice(0, half)), isIn(node.parts.slice(half))]
    const index = journal.findIndex(isLater)
    return index < 0 ? [] : namesOf(journal.slice(index).filter(isEarlier), "begin", "commit")
      .map((name) => `${name} began after ${journal[index]!.name}`)
  })

/**
 * A child may end as interrupted only if its parent has stopped waiting for it: at a timeout, a lost race, a failed sibling,
 * the end of a fork, or the parent's own interrupt. `fitting` has the outcomes of the parent that the journal shows.
 */
const findInChildren = ({ root }: Program, { journal, results }: Observation, fitting: ReadonlyArray<Outcome>) =>
  leavesOf(root).flatMap((child) => {
    if (!results.has(child.name)) return []
    const isCancelled = fitting.some(({ cancelled }) => cancelled.includes(child.name))
    const interrupt = isCancelled ? { atMillis: 0, isUnsafe: true } : undefined
    const own = journal.filter(({ name }) => name.includes(`${child.name}/`))
    const fits = outcomesOf({ root: childOf(child), interrupt }, false)
      .some((outcome) => outcome.result === results.get(child.name) && shows(outcome, own, () => false))
    return fits ? [] : [`no run of the child ${child.name} ends like this`]
  })

/** The check predicts a stop, a stopped execution has had no effect, and one that continues has kept its whole history. */
const findInHandover = ({ deployed }: Scenario, { handover, isRolledBack, journal }: Observation): Array<string> => {
  if (handover === undefined) return []
  const { findings, recorded } = handover
  const next = journal.filter(({ name, process }) => process === 2 && !name.includes("/"))
  const later = namesOf(journal.filter(({ process }) => process >= 2), "begin", "commit")
  const isStepLost = deployed !== undefined && recorded.includes(CHANGED) &&
    !leavesOf(deployed.root).some(({ name }) => name === CHANGED)
  return [
    ...findings.length > 0 === isRolledBack ? [] : [`the check has mispredicted the outcome: ${findings}`],
    ...isRolledBack ? namesOf(next, "begin", "commit").map((name) => `${name} began before the stop`) : [],
    ...isStepLost && next.length > 0 && !isRolledBack ? ["the execution has continued without a recorded step"] : [],
    ...later.filter((name) => recorded.includes(name)).map((name) => `${name} was recorded, and began again`)
  ]
}

/**
 * Returns what is wrong with an observation. Without a fault, it must be an outcome of the timed model. After a deploy,
 * it must be an outcome of the new version, apart from the changed step. The new version may stop the
 * execution instead, which must then end like a run of the old version after a rollback.
 */
export const findProblems = (scenario: Scenario, observation: Observation): Array<string> => {
  const { inconsistencies, isRolledBack, journal, results } = observation
  const isDeployed = scenario.deployed !== undefined && journal.some(({ is, process }) => is === "run" && process === 2)
  const [program, last] = isDeployed && !isRolledBack ? [scenario.deployed!, 2] : [scenario.program, 3]
  const children = [...results].filter(([name]) => name !== "root").flatMap(([name, result]): Array<Entry> => {
    const entry = { name, process: 0 }
    return [{ ...entry, is: "begin" }, ...result === "interrupted" ? [] : [{ ...entry, is: "end" } as const]]
  })
  const added = leavesOf(program.root).some(({ name }) => name === RENAMED) ? RENAMED : CHANGED
  // A race or an interrupt can cancel an added step although the old version has already begun the steps that follow it.
  const isCancellable = isDeployed &&
    leavesOf(program.root).some((step) =>
      step.name === added && (program.interrupt !== undefined || isInBranch(program.root, step))
    )
  const skipped: Array<Entry> = isCancellable ? [{ is: "end", name: added, process: 1 }] : []
  const own = [...journal.filter(({ name }) => !name.includes("/")), ...children, ...skipped]
  const isExcused = ({ name, process }: Entry) =>
    isDeployed && process !== last && (name === CHANGED || name === RENAMED)
  const outcomes = scenario.fault === undefined ? outcomesOf(program, true) : slowOutcomesOf(program)
  const fitting = outcomes.filter((outcome) => outcome.result === results.get("root") && shows(outcome, own, isExcused))
  return [
    ...new Set([
      ...fitting.length > 0 ? [] : ["no run without a crash ends like this"],
      ...findInHandover(scenario, observation),
      ...findRepeated(scenario, journal),
      ...findLate(program.root, journal.filter(({ name }) => name !== CHANGED)),
      ...findInChildren(program, observation, fitting),
      ...inconsistencies.map((finding) => JSON.stringify(finding))
    ])
  ]
}
