/** Detects a connection string that was passed in place of a name or a path, so that error messages do not leak it. */

const CREDENTIALS = /:[^\s@\\"]*@|(?:password|passwd|pass|pwd|secret|token)\s*=|postgres(?:ql)?:/i

/** Returns whether a string looks like a URL with credentials, or like `key=value` settings with a password. */
export const mayContainCredentials = (text: string): boolean => CREDENTIALS.test(text)
