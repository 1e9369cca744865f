/**
 * Two tiers: `npm test` runs the quick one, and `npm run test:all` (`--mode all`) runs everything.
 * `test/README.md` describes the tiers and the projects.
 */
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import type { ProvidedContext } from "vitest"
import { defineConfig, type TestProjectInlineConfiguration } from "vitest/config"
import type { Reporter, TestModule } from "vitest/node"
import { whyNoBrowser } from "./scripts/chromium.mjs"
import { whySkipped, withLibrary } from "./scripts/foundationDb.mjs"
import { NOT_INSTALLED, programFolder } from "./test/backend/postgres/programs.ts"
import { seed } from "./test/support/seed.ts"
import { whyNoSpin } from "./test/system/models/spin.ts"

const src = path.join(import.meta.dirname, "src")

/** Matches the module ids of the library. */
const IN_SRC = new RegExp(`${src.replaceAll(path.sep, "/").replaceAll(/\W/g, "\\$&")}/`)

/** The path of an optional JSON report, written in addition to the console output. */
const report = process.env.VITEST_JSON

// Workers and the child processes of tests inherit these variables, so they run the sources and never `dist`.
Object.assign(process.env, withLibrary(process.env))
process.env.NODE_OPTIONS = `${process.env.NODE_OPTIONS ?? ""} --conditions=effect-dgen-source`
// Node 22 warns that `node:sqlite` is experimental, and some tests expect a child process to print no warning.
if (process.versions.node.startsWith("22.")) process.env.NODE_OPTIONS += " --disable-warning=ExperimentalWarning"
// The compile cache halves the start-up time of those processes.
process.env.NODE_COMPILE_CACHE ??= path.join(import.meta.dirname, "node_modules", ".cache", "node")
for (const name of ["resolutionCache.ts", "seedProcess.ts"]) {
  process.env.NODE_OPTIONS += ` --import=${pathToFileURL(path.join(import.meta.dirname, "test/support", name))}`
}
process.env.SEED = String(seed)

/** Only the quick tier runs without PostgreSQL. Elsewhere, a test that needs it fails. */
const hasPostgres = programFolder !== undefined

/** Prints at the end of the run which suites were skipped, and why. */
const skipReporter = (isQuickTier: boolean): Reporter => ({
  onTestRunEnd: (modules: ReadonlyArray<TestModule>) => {
    if (isQuickTier) {
      process.stdout.write("This was the quick tier. npm run test:all adds the slow tests and all stores.\n")
      if (!hasPostgres) process.stdout.write(`PostgreSQL tests left out: ${NOT_INSTALLED}\n`)
    }
    const reasons = [["FoundationDB suites", whySkipped()], ["Browser tests", whyNoBrowser()], [
      "Models",
      whyNoSpin()
    ]] as const
    const notes = modules.flatMap((module) => [...module.children.allTests("skipped")]).flatMap((test) => {
      const result = test.result()
      return result.state === "skipped" && result.note !== undefined ? [result.note] : []
    })
    for (const note of new Set(notes)) {
      process.stdout.write(`${notes.filter((other) => other === note).length} skipped: ${note}\n`)
    }
    for (const [what, why] of reasons) {
      if (why === undefined) continue
      const tests = modules.flatMap((module) => [...module.children.allTests("skipped")])
      if (tests.some((test) => test.name.endsWith(why))) process.stdout.write(`${what} skipped: ${why}\n`)
    }
  }
})

type Store = ProvidedContext["store"]
type Project = NonNullable<TestProjectInlineConfiguration["test"]>

const withSuffix = (...suffixes: Array<string>) => suffixes.map((suffix) => `test/**/*.${suffix}.test.ts`)

/** Runs the store suites on one store. Files share a worker, so the library loads once. */
const onStore = (store: Store): Project => ({
  name: store,
  provide: { store, hosted: false },
  include: store === "memory" ? withSuffix("store", "server", "memory") : withSuffix("store", "server"),
  isolate: false,
  ...store === "postgres" ? { globalSetup: "test/backend/postgres/globalSetup.ts" } : {},
  // A real cluster needs the live clock, on which some tests sleep for two minutes.
  ...store === "foundationdb" ? { globalSetup: "test/backend/foundationdb/globalSetup.ts", testTimeout: 300_000 } : {}
})

/** Runs the server suites again, with hosted servers in place of started ones. */
const hostedOnStore = (store: Store): Project => ({
  ...onStore(store),
  name: `${store}-hosted`,
  provide: { store, hosted: true },
  include: store === "memory" ? withSuffix("server", "memory") : withSuffix("server")
})

/** Runs each file in a process of its own. */
const isolated = (suffix: string): Project => ({
  name: suffix,
  include: withSuffix(suffix),
  globalSetup: "test/backend/postgres/globalSetup.ts",
  testTimeout: 300_000
})

const unit: Project = {
  name: "unit",
  include: ["test/**/*.test.ts"],
  exclude: withSuffix("*"),
  isolate: false,
  setupFiles: "test/support/resetModules.ts"
}

const QUICK_TIER = [unit, onStore("memory")]

const FULL_TIER = [
  ...QUICK_TIER,
  hostedOnStore("memory"),
  onStore("sqlite"),
  onStore("postgres"),
  onStore("foundationdb-fake"),
  isolated("integration"),
  isolated("browser"),
  isolated("nightly"),
  hostedOnStore("sqlite"),
  hostedOnStore("postgres"),
  { ...onStore("sqlite-darwin"), include: ["test/backend/*.store.test.ts"] },
  ...whySkipped() === undefined ? [onStore("foundationdb"), hostedOnStore("foundationdb")] : []
]

export default defineConfig(({ mode }) => {
  const fullTier = mode === "all"
  const projects = fullTier ? FULL_TIER : QUICK_TIER
  return {
    resolve: {
      alias: [
        { find: /^effect-dgen$/, replacement: path.join(src, "index.ts") },
        { find: /^effect-dgen\/(testing|promise|driver)$/, replacement: path.join(src, "$1", "index.ts") },
        { find: /^effect-dgen\/(.*)$/, replacement: path.join(src, "$1.ts") }
      ]
    },
    test: {
      projects: projects.map((test) => ({ extends: true, test })),
      provide: { fullTier },
      globalSetup: "test/support/page.ts",
      setupFiles: ["test/support/seedTests.ts"],
      tags: [
        { name: "own-postgres", description: "The file does not share its PostgreSQL server." },
        { name: "slow", description: "Runs in the full tier, or when its file is named.", timeout: 300_000 }
      ],
      ...projects === QUICK_TIER ? { tagsFilter: ["!slow"] } : {},
      fsModuleCache: true,
      // Node.js loads the library itself, so a worker evaluates and optimizes it once, and not once per file.
      server: { deps: { external: [IN_SRC] } },
      // On two cores, a third worker uses the CPU while another waits for the disk or a child process. The full tier
      // has tests that must stay within the time limit of a real transaction, so each of its workers gets a core.
      maxWorkers: fullTier ? 2 : 3,
      testTimeout: 120_000,
      hookTimeout: 120_000,
      retry: 0,
      reporters: ["default", ...report === undefined ? [] : ["json"], skipReporter(projects === QUICK_TIER)],
      outputFile: report === undefined ? {} : { json: report }
    }
  }
})
