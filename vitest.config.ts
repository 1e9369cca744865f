/**
 * A file's suffix selects its projects, and the mode selects the tier: `npm test`, `npm run test:gate` or
 * `npm run test:all`. `test/README.md` describes both.
 */
import { randomUUID } from "node:crypto"
import * as os from "node:os"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import type { ProvidedContext } from "vitest"
import { defineConfig, type TestProjectInlineConfiguration } from "vitest/config"
import { parseCLI } from "vitest/node"
import { whySkipped, withLibrary } from "./scripts/foundationDb.mjs"
import { seed } from "./test/support/seed.ts"
import { skipReporter } from "./test/support/skipReporter.ts"
import { BROWSER_TESTS, declaresSuite, isHostable, withSuffix } from "./test/support/testFiles.ts"

const src = path.join(import.meta.dirname, "src")

/** Matches the module ids of the library. */
const IN_SRC = new RegExp(`${RegExp.escape(src.replaceAll(path.sep, "/"))}/`)

/** The path of an optional JSON report, written in addition to the console output. */
const report = process.env.VITEST_JSON

// Workers and the child processes of tests inherit these variables, so they run the sources and never `dist`.
Object.assign(process.env, withLibrary(process.env))
process.env.NODE_OPTIONS = `${process.env.NODE_OPTIONS ?? ""} --conditions=effect-dgen-source`
// The compile cache halves the start-up time of those processes.
process.env.NODE_COMPILE_CACHE ??= path.join(import.meta.dirname, "node_modules", ".cache", "node")
for (const name of ["resolutionCache.ts", "seedProcess.ts", "useBundle.ts"]) {
  process.env.NODE_OPTIONS += ` --import=${pathToFileURL(path.join(import.meta.dirname, "test/support", name))}`
}
process.env.SEED = String(seed)

type Store = ProvidedContext["store"]
type Project = NonNullable<TestProjectInlineConfiguration["test"]>

const POSTGRES_SETUP = "test/backend/postgres/globalSetup.ts"

const LONG_TIMEOUT_MILLIS = 300_000

/** Files share a worker, so the library loads once. */
const inProcess = (name: string, include: Array<string>): Project => ({
  name,
  include,
  isolate: false,
  setupFiles: "test/support/resetModules.ts"
})

/**
 * Suites that do not depend on the store. They share the workers of the store suites, because they would use up the 100
 * values that a process allows for a label of its metrics, and unit tests read those metrics.
 */
const MEMORY_SUITES = withSuffix("").filter(declaresSuite)

const unit = inProcess("unit", withSuffix("").filter((file) => !MEMORY_SUITES.includes(file)))
const slow = inProcess("slow", withSuffix(".slow"))

/** Runs each file in a process of its own. */
const isolated = (name: "integration" | "nightly"): Project => ({
  name,
  include: withSuffix(`.${name}`),
  globalSetup: POSTGRES_SETUP,
  testTimeout: LONG_TIMEOUT_MILLIS
})

const bundle = path.join(os.tmpdir(), `effect-dgen-bundle-${randomUUID()}`)

/** The integration tests start hundreds of processes. The nightly tests need the sources, to measure or change them. */
const bundledIntegration: Project = {
  ...isolated("integration"),
  globalSetup: [POSTGRES_SETUP, "test/support/buildBundle.ts"],
  // The compile cache knows a file by its path, so a lasting one would grow with each bundle.
  env: { EFFECT_DGEN_TEST_BUNDLE: bundle, NODE_COMPILE_CACHE: path.join(bundle, "cache") }
}

/** Runs tests of the dashboard again, with their store on PostgreSQL. */
const browserOnPostgres = (files: ReadonlyArray<string>): Project => ({
  ...isolated("integration"),
  name: "browser-postgres",
  provide: { store: "postgres" },
  include: [...files]
})

const QUICK_SUITES = withSuffix(".store")
const GATE_SUITES = withSuffix(".store", ".store.slow")
const ALL_SUITES = withSuffix(".store", ".store.slow", ".store.nightly")

const suitesIn = (...patterns: Array<string>) =>
  QUICK_SUITES.filter((file) => patterns.some((pattern) => path.matchesGlob(file, `test/${pattern}.store.test.ts`)))

/** The suites of the drivers, and those that depend on predicted reads or on the commit of many rows at once. */
const FAKE_SUITES = suitesIn("{backend,store}/**/*", "server/core/direct/keyedCalls", "workflows/joint/*")

/** The store suites that depend most on how a store orders, rejects and reports concurrent commits. */
const CORE_SUITES = suitesIn(
  "{backend,store,queue}/**/*",
  "server/{core/consumer,core/locks,storage,features/outbox,extensions/transactional}/**/*",
  "server/{basics,roundTrips,core/client/calls,hosting/delegation,hosting/placement}",
  "jobs/{concurrency,lifecycle,workers}",
  "workflows/{engine,runs,starts,transactions}"
)

/** Runs store suites on one store. */
const onStore = (store: Store, suites: Array<string>): Project => ({
  name: store,
  provide: { store },
  include: store === "memory" ? [...suites, ...MEMORY_SUITES] : suites,
  isolate: false,
  // Nightly suites take minutes, and so do some tests on the live clock, which a real FoundationDB cluster needs.
  ...suites === ALL_SUITES ? { testTimeout: LONG_TIMEOUT_MILLIS } : {},
  ...store === "postgres" ? { globalSetup: POSTGRES_SETUP } : {},
  ...store === "foundationdb" ? { globalSetup: "test/backend/foundationdb/globalSetup.ts" } : {}
})

/** Runs the suites that allow it again, with hosted servers in place of started ones. */
const hostedOnStore = (store: Store, suites: Array<string>): Project => ({
  ...onStore(store, suites),
  name: `${store}-hosted`,
  provide: { store, hosted: true },
  include: onStore(store, suites).include!.filter(isHostable)
})

const withoutNightly = (project: Project) => ({ ...project, tagsFilter: ["!nightly"] })
const onlyQuick = (project: Project) => ({ ...project, tagsFilter: ["!slow && !nightly"] })

const QUICK_TIER = [unit, onStore("memory", QUICK_SUITES)].map(onlyQuick)

const GATE = [
  ...[unit, slow, bundledIntegration].map(withoutNightly),
  ...[onStore("memory", GATE_SUITES), hostedOnStore("memory", GATE_SUITES)].map(withoutNightly),
  onlyQuick(onStore("postgres", QUICK_SUITES)),
  withoutNightly(browserOnPostgres(["test/tools/dashboard/waits.integration.test.ts"])),
  onlyQuick(onStore("sqlite", CORE_SUITES)),
  onlyQuick(onStore("foundationdb-fake", FAKE_SUITES))
]

/** Every test but the integration tests, with the store suites on the stores that need no database server. */
const UNFILTERED = [
  unit,
  slow,
  isolated("nightly"),
  onStore("memory", ALL_SUITES),
  hostedOnStore("memory", ALL_SUITES),
  onStore("sqlite", ALL_SUITES)
]

/** For `npm test -- <path>`. It uses no bundle, so that stack traces name the sources. */
const BY_PATH = [...UNFILTERED, isolated("integration")]

const FULL_TIER = [
  ...UNFILTERED,
  bundledIntegration,
  onStore("sqlite-darwin", suitesIn("backend/*")),
  onStore("postgres", ALL_SUITES),
  onlyQuick(hostedOnStore("postgres", QUICK_SUITES)),
  browserOnPostgres(BROWSER_TESTS),
  onStore("foundationdb-fake", FAKE_SUITES),
  ...whySkipped() === undefined ? [onStore("foundationdb", ALL_SUITES), hostedOnStore("foundationdb", ALL_SUITES)] : []
]

const projectsOf = (mode: string): Array<Project> => {
  if (mode === "all") return FULL_TIER
  if (mode === "gate") return GATE
  const paths = parseCLI(["vitest", ...process.argv.slice(2)], { allowUnknownOptions: true }).filter
  return paths.length > 0 ? BY_PATH : QUICK_TIER
}

export default defineConfig(({ mode }) => {
  const projects = projectsOf(mode)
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
      provide: { fullTier: mode === "all", store: "memory" as const, hosted: false },
      globalSetup: "test/support/page.ts",
      setupFiles: ["test/support/seedTests.ts"],
      tags: [
        { name: "own-postgres", description: "The file does not share its PostgreSQL server." },
        { name: "slow", description: "The quick tier leaves out this test, and the gate runs it only on memory." },
        { name: "nightly", description: "Only the full tier runs this test.", timeout: LONG_TIMEOUT_MILLIS }
      ],
      fsModuleCache: true,
      // Node.js loads the library itself, so a worker evaluates and optimizes it once, and not once per file.
      server: { deps: { external: [IN_SRC] } },
      // Some tests must stay within the time limit of a real transaction, so each worker gets one of two cores.
      maxWorkers: 2,
      testTimeout: 120_000,
      hookTimeout: 120_000,
      retry: 0,
      reporters: ["default", ...report === undefined ? [] : ["json"], skipReporter],
      outputFile: report === undefined ? {} : { json: report }
    }
  }
})
