/**
 * Locates the files of the installed package, for `--version` and for the project that `init` writes. This module is as
 * deep in `src` as in `dist`, so one relative path serves both.
 */
import * as fs from "node:fs"

export const PACKAGE_ROOT = new URL("../../../../", import.meta.url)

interface PackageJson {
  readonly version: string
  readonly engines: Readonly<Record<string, string>>
  readonly devDependencies: Readonly<Record<string, string>>
}

export const readPackageJson = (): PackageJson =>
  JSON.parse(fs.readFileSync(new URL("package.json", PACKAGE_ROOT), "utf8"))
