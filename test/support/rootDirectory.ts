import type { Backend } from "effect-dgen"

/** Wraps a backend so that all directory paths are prefixed with `root`. */
export const withRootDirectory = (
  root: ReadonlyArray<string>,
  backend: Backend.Backend["Service"]
): Backend.Backend["Service"] => ({
  ...backend,
  directory: {
    open: (names) => backend.directory.open([...root, ...names]),
    remove: (names) => backend.directory.remove([...root, ...names])
  }
})
