/** Selects test files for `vitest.config.ts`. `test/README.md` explains their suffixes. */
import * as fs from "node:fs"
import * as path from "node:path"

const root = path.join(import.meta.dirname, "../..")

const SUFFIXES = ["", ".slow", ".nightly", ".store", ".store.slow", ".store.nightly", ".integration"] as const

type Suffix = typeof SUFFIXES[number]

const suffixOf = (file: string) => path.basename(file, ".test.ts").replace(/^[^.]*/, "") as Suffix

const FILES = fs.globSync("test/**/*.test.ts", { cwd: root }).map((file) => file.replaceAll(path.sep, "/"))

const misnamed = FILES.filter((file) => !SUFFIXES.includes(suffixOf(file)))
if (misnamed.length > 0) throw new Error(`No tier runs ${misnamed.join(", ")}. Use a suffix from test/README.md.`)

export const withSuffix = (...suffixes: ReadonlyArray<Suffix>): Array<string> =>
  FILES.filter((file) => suffixes.includes(suffixOf(file)))

const read = (file: string) => fs.readFileSync(path.join(root, file), "utf8")

/** Returns whether a file calls `storeSuite` or a wrapper of it, such as `jobsSuite`. */
export const declaresSuite = (file: string): boolean => /^\w+Suite\(/m.test(read(file))

const importsByFile = new Map<string, Array<string>>()

/** Returns the files in `test/` that a file imports. */
const importsOf = (file: string): Array<string> => {
  if (!importsByFile.has(file)) {
    const statements = read(file).matchAll(
      /^(?:import|export|\}).* from "(\..*)"/gm
    )
    const files = Array.from(statements, ([, name]) => path.posix.join(file, "..", name!))
    importsByFile.set(file, files.filter((name) => name.startsWith("test/") && fs.existsSync(path.join(root, name))))
  }
  return importsByFile.get(file)!
}

/** The files that test the dashboard in a browser. */
export const BROWSER_TESTS: ReadonlyArray<string> = FILES.filter((file) =>
  file.startsWith("test/tools/dashboard/") && importsOf(file).includes("test/tools/dashboard/browser.ts")
)

/** Returns whether the servers of a suite come from `hostable.ts`, directly or through a helper. */
export const isHostable = (file: string): boolean => {
  const reached = new Set([file])
  for (const importer of reached) for (const imported of importsOf(importer)) reached.add(imported)
  return reached.has("test/server/hostable.ts")
}
