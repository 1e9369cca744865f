/**
 * What has been released. The release workflow tags each published version, and no later commit can change what a tag
 * contains. A digest in the repository could be rewritten together with the files that it guards.
 */
import { spawnSync } from "node:child_process"
import * as path from "node:path"
import { readText } from "../../../scripts/portable.mjs"

const FIRST_RELEASE = "0.1.0"

const ROOT = path.join(import.meta.dirname, "../../..")

const FIXTURES = "test/system/format/fixtures"

const git = (root: string, ...args: Array<string>): string => {
  const { error, status, stderr, stdout } = spawnSync("git", args, { cwd: root, encoding: "utf8" })
  if (status !== 0) throw new Error(`git ${args.join(" ")} failed: ${error?.message ?? stderr}`)
  return stdout.trim()
}

export const NO_HISTORY = "needs a Git clone with its whole history, whose tags show what has been released"

export const hasHistory = (root = ROOT): boolean =>
  spawnSync("git", ["rev-parse", "--is-shallow-repository", "--show-prefix"], { cwd: root, encoding: "utf8" })
    .stdout?.trim() === "false"

export const packageVersion = (root = ROOT): string => JSON.parse(readText(path.join(root, "package.json"))).version

/** Returns the tags of the releases so far. Only the package's own version may lack one, until it is published. */
export const releaseTags = (root = ROOT): Array<string> => {
  const own = packageVersion(root)
  const listed = readText(path.join(root, "CHANGELOG.md")).match(/(?<=^## )\d\S*/gm) ?? []
  const tags = git(root, "tag", "--list").split("\n")
  return [...new Set([FIRST_RELEASE, ...listed, own])].flatMap((version) => {
    if (tags.includes(`v${version}`)) return [`v${version}`]
    if (version === own) return []
    throw new Error(`Version ${version} has been released, but its tag v${version} is missing. Run git fetch --tags`)
  })
}

export const readReleased = (tag: string, file: string, root = ROOT): string => git(root, "show", `${tag}:${file}`)

/** Returns the tag of a release that has the fixture of a format, if there is one. */
export const findRelease = (format: number, root = ROOT): string | undefined =>
  releaseTags(root).find((tag) => git(root, "ls-tree", tag, `${FIXTURES}/${format}`) !== "")

/** Returns a command for each released file that was changed or deleted, which restores it. */
export const findRewritten = (root = ROOT): Array<string> =>
  releaseTags(root).flatMap((tag) =>
    git(root, "diff", "--name-only", "--no-renames", "--diff-filter=a", tag, "--", FIXTURES)
      .split("\n").filter((file) => file !== "").map((file) => `git checkout ${tag} -- ${file}`)
  )
