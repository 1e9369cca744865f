/**
 * The `init` command, which writes the project in `examples/starter` to a new folder. A new user thus begins with an
 * application that runs.
 */
import * as Argument from "effect/cli/Argument"
import * as Command from "effect/cli/Command"
import * as Effect from "effect/Effect"
import * as fs from "node:fs"
import * as path from "node:path"
import { fileURLToPath } from "node:url"
import { formatThrownMessage } from "../../../base/diagnostics/formatError.ts"
import { failUsage, InitFailed } from "../errors.ts"
import { PACKAGE_ROOT, readPackageJson } from "../packageFiles.ts"
import { write } from "../terminal/output.ts"

/** Returns the project's `package.json`. It depends on the versions with which this release was tested. */
const makePackageJson = (folder: string): object => {
  const { devDependencies, engines, version } = readPackageJson()
  const tested = (...names: Array<string>) => Object.fromEntries(names.map((name) => [name, devDependencies[name]]))
  return {
    name: path.basename(folder).toLowerCase().replace(/[^a-z0-9]+/g, "-").replace(/^-|-$/g, "") || "app",
    private: true,
    type: "module",
    engines,
    // npm only warns about `engines`, and an older Node finds no TypeScript test and reports success.
    devEngines: { runtime: { name: "node", version: engines["node"] } },
    scripts: {
      start: "node src/main.ts",
      // This script refuses a production store before nodemon starts, which would keep running after the refusal.
      predev: "node dev/useDevStore.ts",
      // On Linux, `node --watch` stops watching a file once an editor or Git has replaced it.
      dev: "nodemon --ext ts --signal SIGTERM --exec node dev/start.ts",
      reset: "node dev/reset.ts",
      test: "node --test",
      // The compiler accepts an effect that never runs, such as a timer without its `yield*`.
      check: "tsc && effect-tsgo diagnostics --project tsconfig.json",
      dashboard: "effect-dgen dashboard --store sqlite:dev.db --tenant app"
    },
    dependencies: { ...tested("@effect/platform-node", "effect"), "effect-dgen": `^${version}`, ...tested("pg") },
    devDependencies: { ...tested("@effect/tsgo", "@types/node", "typescript"), nodemon: "^3.1.15" }
  }
}

/**
 * Copies the contents of a folder, without the permissions of the installed package, which can be read-only. `fs.cpSync`
 * would abort the process if the target is not writable.
 */
const copyContents = (from: string, to: string): void => {
  for (const entry of fs.readdirSync(from, { withFileTypes: true })) {
    const source = path.join(from, entry.name)
    const target = path.join(to, entry.name)
    if (entry.isDirectory()) {
      fs.mkdirSync(target)
      copyContents(source, target)
    } else {
      fs.writeFileSync(target, fs.readFileSync(source), { flag: "wx" })
    }
  }
}

/** Writes the project and returns `true`, or returns `false` if the folder has contents. */
const writeProject = (folder: string): boolean => {
  fs.mkdirSync(folder, { recursive: true })
  if (fs.readdirSync(folder).length > 0) return false
  copyContents(fileURLToPath(new URL("examples/starter", PACKAGE_ROOT)), folder)
  // npm does not publish a file that is named `.gitignore`. Docker reads the same patterns, and refuses some of Git's.
  fs.copyFileSync(path.join(folder, "gitignore"), path.join(folder, ".dockerignore"))
  fs.renameSync(path.join(folder, "gitignore"), path.join(folder, ".gitignore"))
  fs.writeFileSync(path.join(folder, "package.json"), `${JSON.stringify(makePackageJson(folder), undefined, 2)}\n`)
  return true
}

export const initCommand = Command.make(
  "init",
  { folder: Argument.String("FOLDER").pipe(Argument.withDescription("A new or empty folder")) },
  Effect.fnUntraced(function*({ folder }) {
    const name = JSON.stringify(folder)
    if (folder === "") return yield* failUsage("FOLDER must not be empty. Use . for the current folder")
    const isWritten = yield* Effect.try({
      try: () => writeProject(path.resolve(folder)),
      catch: (cause) => new InitFailed({ message: `cannot write a project to ${name}: ${formatThrownMessage(cause)}` })
    })
    if (!isWritten) {
      return yield* new InitFailed({
        message: `${name} is not empty. Nothing was written. Choose a new or empty folder`
      })
    }
    yield* write(`Created a project in ${name}. Its README.md says how to install and run it.\n`)
  })
).pipe(Command.withDescription("Create a project with a hosted server, a job, an HTTP API, a test and a Dockerfile"))
