-- Runs the file named by the variable "extra", if there is one, in the current transaction.

select :'extra' <> '' as has_extra \gset
\if :has_extra
  \i :extra
\endif
