/** Runs the SPIN model checker, which translates a Promela model into the C source of a verifier. */
import { execFile } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { promisify } from "node:util"
import { runIfInstalled } from "../../support/installed.ts"

/** The reason why the models are not checked, or `undefined` if they can be. */
export const whyNoSpin = (): string | undefined =>
  runIfInstalled("spin", ["-V"]) && runIfInstalled("gcc", ["--version"])
    ? undefined
    : "SPIN was not found: install spin and gcc"

/** Returns a program's output. SPIN prints its errors there, so a failure includes it. */
const run = (cwd: string, program: string, args: ReadonlyArray<string>): Promise<string> =>
  promisify(execFile)(program, args, { cwd, timeout: 280_000 }).then(({ stdout }) => stdout, (error) => {
    throw new Error(`${error.message}\n${error.stdout}`)
  })

export interface Search {
  readonly output: string
  /** The first violation, such as "acceptance cycle (at depth 12)". */
  readonly violation: string | undefined
  /** Whether the search has visited every reachable state, and has compared whole states and not their hashes. */
  readonly isExhaustive: boolean
  /** The statements that never ran, except those that are not meant to. */
  readonly unreached: ReadonlyArray<string>
  readonly states: number
  readonly seconds: number
}

const INCOMPLETE = /Search not completed|search depth too small|out of memory|MEMLIM|Bit statespace|Hash-Compact|error:/

const parseSearch = (output: string): Search => ({
  output,
  violation: /^pan:1: (.*)/m.exec(output)?.[1],
  isExhaustive: /^Full statespace search/m.test(output) && /errors: 0$/m.test(output) && !INCOMPLETE.test(output),
  unreached: (output.match(/^\t\S+\.pml:\d+, state \d+, .*/gm) ?? []).filter((line) =>
    !/"(-end-|assert\(0\))"$/.test(line)
  ),
  states: Number(/(\S+) states, stored/.exec(output)?.[1]),
  seconds: Number(/elapsed time (\S+)/.exec(output)?.[1])
})

export interface VerifierOptions {
  /** The `WITHOUT_` macro to define. */
  readonly macro?: string
  /** Whether the verifier checks an `ltl` claim. Otherwise it checks assertions and end states. */
  readonly isForClaims: boolean
}

/** Compiles a verifier in a new folder below `parent`. Returns a function that runs it with the given options. */
export const compile = async (parent: string, file: string, { isForClaims, macro }: VerifierOptions) => {
  const folder = fs.mkdtempSync(path.join(parent, "verifier-"))
  const name = path.basename(file)
  fs.copyFileSync(file, path.join(folder, name))
  await run(folder, "spin", [...macro === undefined ? [] : [`-D${macro}`], "-a", name])
  // A variant's search ends at its first violation, so optimizing it would take longer than it saves.
  const optimization = macro === undefined ? "-O1" : "-O0"
  // NFAIR=5 allows weak fairness among 18 processes.
  const mode = isForClaims ? ["-DNFAIR=5"] : ["-DSAFETY", "-DNOCLAIM"]
  await run(folder, "gcc", [optimization, "-w", "-DMEMLIM=2048", ...mode, "-o", "pan", "pan.c"])
  return async (...args: ReadonlyArray<string>) =>
    parseSearch(await run(folder, "./pan", ["-m200000", "-w22", ...args]))
}
