/**
 * What has been released, which is every commit since `FIRST_GUARDED`. The evidence is Git's history, because one commit
 * could rewrite a checksum in the repository together with the files that it guards.
 */
import { spawnSync } from "node:child_process"
import * as path from "node:path"

/** A repository, and its first commit after which no saved file may change. */
export interface History {
  readonly root: string
  readonly firstGuarded: string
}

const FIRST_GUARDED = "cc53efafa"

const OWN_HISTORY: History = { root: path.join(import.meta.dirname, "../../.."), firstGuarded: FIRST_GUARDED }

/** The folders with data as users have stored it. */
const SAVED_FOLDERS = ["test/system/format/fixtures", "test/workflows/histories"]

const git = ({ root }: History, ...args: Array<string>): string => {
  const { error, status, stderr, stdout } = spawnSync("git", args, { cwd: root, encoding: "utf8" })
  if (status !== 0) throw new Error(`git ${args.join(" ")} failed: ${error?.message ?? stderr}`)
  return stdout.trim()
}

const linesOf = (text: string): Array<string> => text.split("\n").filter((line) => line !== "")

export const NO_HISTORY = "needs a Git clone with its whole history, which shows what has been released"

export const hasHistory = (): boolean =>
  spawnSync("git", ["merge-base", "--is-ancestor", FIRST_GUARDED, "HEAD"], { cwd: OWN_HISTORY.root }).status === 0

/** Returns the first guarded commit, and each later one that has changed one of the paths, the oldest first. */
const commitsOf = (history: History, paths: ReadonlyArray<string>): Array<string> => [
  history.firstGuarded,
  ...linesOf(git(history, "rev-list", "--reverse", "--abbrev-commit", `${history.firstGuarded}..HEAD`, "--", ...paths))
]

/** Returns each text that a file has had. */
export const readReleased = (file: string): Array<string> =>
  commitsOf(OWN_HISTORY, [file]).map((commit) => git(OWN_HISTORY, "show", `${commit}:${file}`))

/** Returns a command for each saved file that is missing or differs from its first version, which restores it. */
export const findRewritten = (history: History = OWN_HISTORY): Array<string> => {
  const seen = new Set<string>()
  return commitsOf(history, SAVED_FOLDERS).flatMap((commit) => {
    const list = (...args: Array<string>) => linesOf(git(history, ...args, commit, "--", ...SAVED_FOLDERS))
    const added = list("ls-tree", "-r", "--name-only").filter((file) => !seen.has(file))
    for (const file of added) seen.add(file)
    return list("diff", "--name-only", "--no-renames").filter((file) => added.includes(file))
      .map((file) => `git checkout ${commit} -- ${file}`)
  })
}
