/** Recognises a connection string that was given in place of a name or a path, so that no error repeats it. */

const CREDENTIALS = /:[^\s@\\"]*@|(?:password|passwd|pass|pwd|secret|token)\s*=|postgres(?:ql)?:/i

/** Whether a text looks like a URL with credentials, or like a list of `key=value` settings with a password. */
export const mayContainCredentials = (text: string): boolean => CREDENTIALS.test(text)
